/** Shows the machines' disks, from `space` of the cluster's status. */

import { h } from "../lib/dom.js";
import { bytes, duration } from "../lib/format.js";
import { badge, card, nodeLabel, table } from "../lib/ui.js";
import { bar } from "./operations/moves.js";

const KINDS = { roomy: "ok", filling: "info", tight: "warn", full: "bad" };
const YEAR_S = 365 * 86_400;

/** A row for each machine that is up and measures its disk; nothing if there is none. */
export function disksCard({ space }) {
  const columns = ["Machine", "Level", "Used", "Lasts", ...["Free", "Stored", "Size"].map((label) => ({ label, numeric: true }))];
  const hint = "A tight machine gives replicas to roomy ones. “Free” is without the space kept for compactions."
    + " “Lasts” is the time until only the reserve is free, at the recent growth.";
  return space?.machines.length > 0 && card({ title: "Disks", hint }, table(columns, space.machines.map(row)));
}

function row({ machine, level, total_bytes: total, free_bytes: free, stored_bytes: stored, seconds_left: seconds }) {
  const lasts = level === "full" ? "below the reserve" : seconds == null ? "–" : seconds > YEAR_S ? "over a year" : duration(1000 * seconds);
  return [
    nodeLabel(machine),
    badge(KINDS[level] ?? "muted", level),
    total ? bar(Math.max(0, 1 - free / total), `Disk of ${machine}`, KINDS[level]) : "–",
    h("span", { class: "nowrap" }, lasts),
    ...[free, stored, total || null].map((value) => bytes(value)),
  ];
}
