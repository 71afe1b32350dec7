/** Shows what each team stores and appends, from `namespaces` of the cluster's status. */

import { h, name } from "../lib/dom.js";
import { bytes, count } from "../lib/format.js";
import { href } from "../lib/router.js";
import { can, me } from "../lib/session.js";
import { badge, card, table } from "../lib/ui.js";
import { bar } from "./operations/moves.js";

/** The threshold of the alert AllsourceNamespaceNearQuota. */
const NEAR_QUOTA = 0.8;
const FIGURES = ["Size", "Quota", "Waiting", "Growth/h", "Events/s", "Bytes/s", "Rejections"];

/** A row for each namespace that the user may see; nothing if there is none. */
export function namespacesCard({ namespaces }, checks) {
  const columns = ["Namespace", "Prefixes", "Used", ...FIGURES.map((label) => ({ label, numeric: true })), "Stuck groups"];
  const hint =
    "The size is that of live events, labels, timers and marks, before compression and replication. Removed data is waiting until a backup or a scavenge." +
    " A namespace takes no appends above its quota, or while more than three times its quota is waiting.";
  return namespaces?.length > 0 && card({ title: "Namespaces", hint }, table(columns, namespaces.map((one) => row(one, checks))));
}

function row(namespace, checks) {
  const { size_bytes: size, quota_bytes: quota, growth_bytes_per_s: growth, rejections, rejections_per_s: rejecting } = namespace;
  const level = size > quota ? "bad" : size >= NEAR_QUOTA * quota ? "warn" : "ok";
  return [
    name(namespace.name),
    name(namespace.prefixes.join(", ")),
    quota === null ? "–" : bar(size / quota, `Quota of ${namespace.name}`, level),
    [namespace.counting && [badge("info", "counting"), " "], bytes(size)],
    bytes(quota),
    waitingBytes(namespace),
    growth === null ? "–" : `${growth < 0 ? "−" : "+"}${bytes(Math.abs(3600 * growth))}`,
    count(namespace.events_per_s),
    bytes(namespace.bytes_per_s),
    rejecting > 0 ? badge("bad", count(rejections)) : count(rejections),
    stuckGroups(namespace, checks),
  ];
}

function waitingBytes({ waiting_bytes: waiting, waiting_bytes_max: most }) {
  if (!most || waiting < NEAR_QUOTA * most) return bytes(waiting ?? null);
  return badge(waiting > most ? "bad" : "warn", `${bytes(waiting)} of ${bytes(most)}`);
}

function stuckGroups({ prefixes }, checks) {
  const seesAll = me().unrestricted || can("ops") || prefixes.every((prefix) => can("consume", `${prefix}*`));
  if (!seesAll || !checks || checks.groupsError || checks.pending.has("consumer groups")) return "unknown";
  const stuck = checks.groups.filter(({ group, stuck }) => stuck && prefixes.some((prefix) => group.startsWith(prefix)));
  return stuck.length ? stuck.map(({ group }) => h("div", null, h("a", { href: href("/group", { id: group }) }, name(group)))) : "none";
}
