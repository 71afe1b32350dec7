/** Handles the events of a batch concurrently, and those of each stream in order. */

/** How a batch has ended. The events before `count` are handled. With `failure`, the next one has failed. */
export interface Progress {
  count: number;
  failure?: { error: unknown } | undefined;
}

/** The most waiting events of one stream that later events overtake. A stopped worker must still handle them. */
const OVERTAKEN_MAX = 8;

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
    wake();
  }

  for (;;) {
    const overtaken = new Map<string, number>();
    for (const [index, stream] of waiting) {
      if (isStopped()) progress.count = Math.min(progress.count, started);
      if (index >= progress.count || busy.size >= concurrency) break;
      if (!busy.has(stream)) void run(index, stream);
      else if (overtaken.get(stream) === OVERTAKEN_MAX) break;
      else overtaken.set(stream, (overtaken.get(stream) ?? 0) + 1);
    }
    if (busy.size === 0) return progress;
    await new Promise<void>((resolve) => {
      wake = resolve;
    });
  }
}
