/** The cursors within a page, for which a node sends none, and the cursor of a loop that was left. */

import { microseconds } from "./clock.js";
import { type AllsourceError, InvalidRequestError, invalid } from "./errors.js";
import type { Schemas } from "./routes.js";

type Stored = Schemas["StoredEvent"];

/** A cursor of the log is a msgpack array: version, kind, scope, a position for each partition, histories. */
const FIRST_POSITION = 3;
/** The bytes after each msgpack marker of an array's length, or of a number. Other markers stand alone. */
const SIZES: Record<number, number> = {
  202: 4,
  203: 8,
  204: 1,
  205: 2,
  206: 4,
  207: 8,
  208: 1,
  209: 2,
  210: 4,
  211: 8,
  220: 2,
  221: 4,
};
const UINT64 = 207;

/** Moves the cursor of a page of the log back to before these events, with which the page ends. */
export function logCursorBefore(cursor: string | undefined, events: readonly Stored[], step: 1 | -1): string {
  if (cursor === undefined)
    throw invalid("the node sent no cursor for this page; pass limit to end the read");
  const bytes = Uint8Array.fromBase64(cursor, { alphabet: "base64url" });
  const positions = new Map<number, number>();
  for (const { partition, position } of events) {
    if (!positions.has(partition)) positions.set(partition, step > 0 ? position : position + 1);
  }
  const moved: number[] = [];
  for (let at = 0, item = -1; at < bytes.length; item++) {
    const end = at + 1 + (SIZES[bytes[at] as number] ?? 0);
    const position = positions.get(item - FIRST_POSITION);
    moved.push(...(position === undefined ? bytes.subarray(at, end) : packed(position)));
    at = end;
  }
  return Uint8Array.from(moved).toBase64({ alphabet: "base64url", omitPadding: true });
}

function packed(position: number): Uint8Array {
  const bytes = new Uint8Array(9).fill(UINT64);
  new DataView(bytes.buffer).setBigUint64(1, BigInt(position));
  return bytes;
}

/** The cursor of a search by label that continues after this event. `number` is its position or tag number. */
export function findCursorAfter({ timestamp, partition }: Stored, number: number, step: 1 | -1): string {
  return `${microseconds(timestamp)}-${partition}-${number + step}`;
}

/**
 * An iterator cannot tell `break` from an exception, so it does not know whether the last event was handled.
 * Either guess would make some programs skip that event, or repeat it.
 */
export function leftAt({ stream, version }: Stored, before: unknown, after: unknown): AllsourceError {
  const message =
    `a loop was left at version ${version} of stream ${JSON.stringify(stream)}, which it may or may not have ` +
    "handled. Keep the cursor in the loop's body, after handling each event, or end the loop with limit or " +
    "signal. details.before repeats the event, and details.after does not";
  return new InvalidRequestError("invalid", message, { stream, version, before, after });
}
