/** Waits that an `AbortSignal` can end, and that leave no timer or listener behind. */

const TIMER_MAX_MS = 2 ** 31 - 1;

const listeners = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Calls `listener` when the signal aborts, and returns the function that removes it. All calls share one
 * event listener, because Node.js warns about a signal with more than ten.
 */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (signal?.aborted) listener();
  if (!signal || signal.aborted) return () => {};
  const shared = listeners.get(signal) ?? new Set();
  if (!listeners.has(signal)) {
    listeners.set(signal, shared);
    signal.addEventListener("abort", () => {
      for (const each of shared) each();
    });
  }
  shared.add(listener);
  return () => shared.delete(listener);
}

/** Settles like `work`, unless the signal aborts first, or the time runs out: it then returns `undefined`. */
export function within<T>(ms: number, signal: AbortSignal | undefined, work?: Promise<T>) {
  let timer: ReturnType<typeof setTimeout>;
  let forget: () => void;
  return new Promise<T | undefined>((resolve, reject) => {
    timer = setTimeout(() => resolve(undefined), Math.min(Math.max(ms, 0), TIMER_MAX_MS));
    forget = onAbort(signal, () => resolve(undefined));
    work?.then(resolve, reject);
  }).finally(() => {
    clearTimeout(timer);
    forget();
  });
}

/** The delay after a number of failures in a row: it doubles up to a second, with jitter. */
export function backoffMs(failures: number): number {
  return Math.min(10 * 2 ** failures, 1000) * (0.5 + Math.random() / 2);
}

/** Limits the requests in flight, because each takes a connection. Waiters are served in order. */
export class Semaphore {
  #free: number;
  readonly #waiters = new Set<() => void>();

  constructor(permits: number) {
    this.#free = permits;
  }

  /** Returns false if the time ran out or the signal aborted. Otherwise the caller must `release`. */
  async acquire(ms: number, signal: AbortSignal | undefined): Promise<boolean> {
    if (this.#free > 0) {
      this.#free--;
      return true;
    }
    const { promise: granted, resolve: grant } = Promise.withResolvers<void>();
    this.#waiters.add(grant);
    await within(ms, signal, granted);
    return !this.#waiters.delete(grant);
  }

  release(): void {
    const [next] = this.#waiters;
    if (next) {
      this.#waiters.delete(next);
      next();
    } else {
      this.#free++;
    }
  }
}
