/** What the user's grants allow on streams, tags and prefixes. The node checks every request again. */
import { can, canChange, me } from "../../lib/session.js";

/** The most prefixes of one read. */
const PREFIXES_MAX = 64;
const SNAPSHOTS = "snapshots-";

/** A stream's `{tag}`, or "": the text between its first `{` and the next `}`. */
export function tagOf(stream) {
  return stream.startsWith("$") ? "" : (/^[^{]*\{([^}]*)\}/.exec(stream)?.[1] ?? "");
}

/** Whether the user can read all streams with this prefix. */
export function canReadAll(prefix) {
  return can("read", `${prefix}*`);
}

/**
 * What to read for a prefix: itself if it is granted, else the granted prefixes that begin with it. If they are too
 * many for one read, those of snapshots are left out. Null if there is none, or if they are still too many.
 */
export function readablePrefix(prefix) {
  if (canReadAll(prefix)) return prefix;
  const all = grantedUnder(prefix);
  const own = ownPrefixes(all);
  const prefixes = all.length > PREFIXES_MAX ? all.filter((one) => own.includes(one) || !one.startsWith(SNAPSHOTS)) : all;
  return prefixes.length && prefixes.length <= PREFIXES_MAX ? prefixes : null;
}

/** All prefixes that the user can read, and that begin with this one. */
export function grantedUnder(prefix) {
  return patterns("read", "streams").prefixes.filter((one) => one.startsWith(prefix));
}

/** The prefixes without those that a namespace derives from another of them, for tags, snapshots and schedules. */
export function ownPrefixes(prefixes) {
  const derived = new Set(prefixes.flatMap((one) => [`{${one}`, SNAPSHOTS + one, `${SNAPSHOTS}(${one}`, `schedule-${one}`]));
  return prefixes.filter((one) => !derived.has(one));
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

/** To show to the user: the `prefixes` and the single `names` of a kind ("streams", "tags" or "groups") with a role. */
export function granted(role, kind) {
  const { prefixes, names } = patterns(role, kind);
  return { prefixes: ownPrefixes(prefixes), names };
}

function patterns(role, kind) {
  const grants = me().grants.filter(({ roles }) => roles.includes(role));
  const all = [...new Set(grants.flatMap((grant) => grant[kind] ?? []))].sort();
  return {
    prefixes: all.filter((one) => one.endsWith("*")).map((one) => one.slice(0, -1)),
    names: all.filter((one) => !one.endsWith("*")),
  };
}
