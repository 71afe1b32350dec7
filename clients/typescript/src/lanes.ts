/** Handles the events of a batch concurrently, and those of each stream in order. */

/** How a batch has ended. The events before `count` are handled. With `failure`, the next one has failed. */
export interface Progress {
  count: number;
  failure?: { error: unknown } | undefined;
}

/**
 * An event starts at most this many times `concurrency` places after the first unfinished one. That bounds what
 * a stopped worker must still handle, and what its successor repeats after a failure.
 */
const AHEAD = 2;

/**
 * Calls `handle` for each index of `streams`, and returns when no call is in progress. A node records only a
 * prefix of a batch, so after a failure or a stop the events before the last one that counts still run.
 */
export async function handleInLanes(
  streams: readonly string[],
  concurrency: number,
  isStopped: () => boolean,
  handle: (index: number) => Promise<void>,
): Promise<Progress> {
  const progress: Progress = { count: streams.length };
  const waiting = new Map(streams.entries());
  const unfinished = new Set(streams.keys());
  const busy = new Set<string>();
  let started = 0;
  let wake = () => {};

  async function run(index: number, stream: string): Promise<void> {
    waiting.delete(index);
    busy.add(stream);
    started = Math.max(started, index + 1);
    await handle(index).catch((error: unknown) => {
      if (index < progress.count) Object.assign(progress, { count: index, failure: { error } });
    });
    busy.delete(stream);
    unfinished.delete(index);
    wake();
  }

  for (;;) {
    const [first = 0] = unfinished;
    for (const [index, stream] of waiting) {
      if (isStopped()) progress.count = Math.min(progress.count, started);
      if (index >= progress.count || busy.size >= concurrency || index > first + AHEAD * concurrency) break;
      if (!busy.has(stream)) void run(index, stream);
    }
    if (busy.size === 0) return progress;
    await new Promise<void>((resolve) => {
      wake = resolve;
    });
  }
}
