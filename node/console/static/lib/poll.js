/** Timers that end with an AbortSignal. */

/** Resolves after `ms`, or as soon as the signal aborts. */
export function sleep(ms, signal) {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve();
    };
    const timer = setTimeout(wake, signal?.aborted ? 0 : ms);
    signal?.addEventListener("abort", wake);
  });
}

/**
 * Call `fn` at once, and then `ms` after each call has ended, until the signal aborts. A hidden tab makes no
 * further calls. A failed request does not end the polling; any other error is also reported as a bug.
 */
export async function poll(fn, ms, signal) {
  while (!signal?.aborted) {
    try {
      await fn();
    } catch (error) {
      if (!["ApiError", "AbortError"].includes(error.name)) reportError(error);
    }
    await sleep(ms, signal);
    if (document.hidden) {
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true, signal }));
    }
  }
}
