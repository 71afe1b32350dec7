/** Finds the decisions about lost nodes in the versions of the cluster map, which all members agree on. Pure. */

import { plural } from "./format.js";
import { incident } from "./incidents.js";
import { listed } from "./words.js";

/**
 * @param {object[]} events Consecutive events of the stream `$cluster`, the newest first.
 * @returns {import("./incidents.js").Incident[]}
 */
export function decisionsOf(events) {
  return events.slice(0, -1).flatMap(({ timestamp, data: after }, index) =>
    after.members.flatMap(({ id }) => {
      const [kind, cause, effect] = decision(id, events[index + 1].data, after);
      return kind ? incident(kind, Date.parse(timestamp), id, [], cause, effect) : [];
    }));
}

function decision(node, before, after) {
  const [wasLost, isLost] = [before, after].map(({ lost = [] }) => lost.includes(node));
  if (!wasLost && !isLost) return [];
  const [old, rows] = [before, after].map(({ replicas }) => replicas.slice(0, -1).map((row) => row.map((name) => name.split("@")[0])));
  const held = plural(rows.filter((row) => row.includes(node)).length, "replica");
  if (!isLost) return ["readmission", `${node} gets its share again.`, `The cluster map gives it ${held}.`];
  const left = [...rows.keys()].filter((at) => old[at].includes(node) && !rows[at].includes(node));
  if (left.length || !wasLost) {
    const receivers = after.members.map(({ id }) => id).filter((id) => left.some((at) => rows[at].includes(id) && !old[at].includes(id)));
    const effect = receivers.length ? `The cluster reassigned ${plural(left.length, "replica")} to ${listed(receivers)}.` : "";
    return ["reassignment", `${node} stayed away too long.`, effect];
  }
  const hasMore = rows.some((row, at) => row.includes(node) && !old[at].includes(node));
  return hasMore ? ["readmission", `${node} keeps ${held}.`, ""] : [];
}
