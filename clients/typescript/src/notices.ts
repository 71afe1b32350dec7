/** The notices of deletions, which subscriptions and workers get with `notices: true`. */

import type { RecordedEvent } from "./events.js";

/** Describes what was removed from a stream so far, so applying it twice is harmless. */
export interface Notice {
  operation: "truncate" | "delete" | "erase";
  stream: string;
  /** The events below this version are deleted. */
  firstVersion: number;
  /** The erased versions from `firstVersion` on, as ranges that include both ends. */
  erased: [first: number, last: number][];
  /** Whether the stream can never be reopened. */
  forever: boolean;
  /** Whether the stream's event with this version is deleted or erased. */
  removes(version: number): boolean;
}

type State = Partial<Pick<Notice, "erased" | "forever">> & { first_version?: number };

/** The notice that an event holds, or `undefined` for an ordinary event. */
export function noticeOf(event: RecordedEvent): Notice | undefined {
  if (!event.stream.startsWith("$deletions/")) return undefined;
  const { operation, stream } = event.data as Pick<Notice, "operation" | "stream">;
  const { first_version: firstVersion = 1, erased = [], forever = false } = (event.metadata ?? {}) as State;
  const removes = (version: number) =>
    version < firstVersion || erased.some(([first, last]) => first <= version && version <= last);
  return { operation, stream, firstVersion, erased, forever, removes };
}
