/** Event ids: random ones, and those that are derived from a cause. */

import { invalid } from "./errors.js";
import { sha1 } from "./sha1.js";

const UUID = /^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/i;

/** A random UUID. Give an event its `id` yourself if the append must be repeatable after a restart. */
export function newEventId(): string {
  if (typeof crypto.randomUUID === "function") return crypto.randomUUID();
  // A page that is served over plain HTTP has only `getRandomValues`.
  return uuidOf(crypto.getRandomValues(new Uint8Array(16)), 4);
}

/** For an event without an `id`. Its end tells a node not to index it, which keeps large appends fast. */
export function generatedEventId(): string {
  return `${newEventId().slice(0, -8)}a1150a7c`;
}

/**
 * The id for an effect of an event, or of any UUID, so that a repeated handler stores it once. It equals
 * Python's `uuid5(event.uuid, name)`.
 */
export function derivedEventId(cause: { id: string } | string, name: string): string {
  const id = typeof cause === "string" ? cause : cause?.id;
  if (!UUID.test(id)) throw invalid("the cause must be an event or a UUID");
  if (typeof name !== "string" || /\p{Surrogate}/u.test(name))
    throw invalid("the name must be valid Unicode text");
  const namespace = Uint8Array.fromHex(id.replaceAll("-", ""));
  return uuidOf(sha1(Uint8Array.from([...namespace, ...new TextEncoder().encode(name)])).subarray(0, 16), 5);
}

function uuidOf(bytes: Uint8Array, version: number): string {
  const marked = bytes.map((byte, index) =>
    index === 6 ? (byte & 0x0f) | (version << 4) : index === 8 ? (byte & 0x3f) | 0x80 : byte,
  );
  return marked.toHex().replace(/^(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
}
