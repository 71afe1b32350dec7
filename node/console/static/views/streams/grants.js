/** What the user's grants allow on streams, tags and prefixes. The node checks every request again. */
import { can, canChange, me } from "../../lib/session.js";

/** A stream's `{tag}`, or "": the text between its first `{` and the next `}`. */
export function tagOf(stream) {
  return stream.startsWith("$") ? "" : (/^[^{]*\{([^}]*)\}/.exec(stream)?.[1] ?? "");
}

/** Whether the user can read all streams with this prefix. */
export function canReadAll(prefix) {
  return can("read", `${prefix}*`);
}

/** What to read for a prefix: itself if it is granted, else the granted prefixes that begin with it, or null. */
export function readablePrefix(prefix) {
  if (canReadAll(prefix)) return prefix;
  const prefixes = granted("read", "streams").prefixes.filter((one) => one.startsWith(prefix));
  return prefixes.length ? prefixes : null;
}

/** @param {{kind: string, id: string, prefix?: string}} source */
export function canRead({ kind, id, prefix = "" }) {
  if (kind === "partition") return readablePrefix(prefix) !== null;
  if (kind === "tag") return can("read", id, "tags");
  return can("read", id) || (id.startsWith("$") && can("consume")); // a consumer can read its group's streams
}

/** An append also advances the numbers of the stream's tag. */
export function canAppend(stream) {
  return canChange("append", stream) && (!tagOf(stream) || canChange("append", tagOf(stream), "tags"));
}

/** The `prefixes` and the single `names` of a kind ("streams" or "tags") on which the user has a role. */
export function granted(role, kind) {
  const grants = me().grants.filter(({ roles }) => roles.includes(role));
  const patterns = [...new Set(grants.flatMap((grant) => grant[kind] ?? []))].sort();
  return {
    prefixes: patterns.filter((one) => one.endsWith("*")).map((one) => one.slice(0, -1)),
    names: patterns.filter((one) => !one.endsWith("*")),
  };
}
