/** Shows `rebalance` of the cluster's status: all moves of replicas, and the partitions that lack one. */

import { h } from "../../lib/dom.js";
import { bytes, count, duration, plural } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { badge, card, empty, facts, nodeLabel, notice, table } from "../../lib/ui.js";
import { ranges } from "../../lib/words.js";

const TITLE = "Replica moves";
const STATES = { copying: ["info", "Copying"], switching: ["ok", "Changing voters"], blocked: ["warn", "Blocked"] };

/** The totals, for the overview; nothing while no replica moves. */
export function movesSummary(status) {
  const actions = h("a", { class: "button", href: href("/operations", { tab: "membership" }) }, "Show each move");
  return status.rebalance?.moves.length > 0 && card({ title: TITLE, actions }, totals(status));
}

/** The totals, and a row for each move. */
export function movesInDetail(status) {
  if (!status.rebalance) return card(TITLE, empty(`${status.node} does not report moves`, "It has not joined yet."));
  const { moves, under_replicated: lacking } = status.rebalance;
  const columns = ["Partition", "From", "To", "State", "Progress", { label: "Left to copy", numeric: true }];
  return card(TITLE, h("div", { class: "stack" },
    moves.length > 0 && totals(status),
    lacking.length > 0 && notice("warn", `${plural(lacking.length, "partition lacks", "partitions lack")} a replica: ${ranges(lacking)}.`),
    moves.length
      ? table(columns, moves.map((move) => moveRow(move, status)))
      : empty("No replica is moving", "Moves appear here when a node joins, leaves, is replaced or is lost.")));
}

function totals({ rebalance, partitions }) {
  const { moves, bytes_total: total, bytes_left: left, bytes_per_s: rate, seconds_left: seconds } = rebalance;
  const blocked = moves.filter((move) => move.state === "blocked").length;
  const moving = moves.filter((move) => move.partition < partitions.length).length;
  const what = [moving && plural(moving, "partition"), moving < moves.length && "cluster map"].filter(Boolean).join(", ");
  return h("div", { class: "move-totals" },
    bar(rebalance.progress, "All moves", blocked > 0 && "warn"),
    facts([
      ["Moving", what],
      total > 0 && ["Copied", `${bytes(total - left)} of ${bytes(total)}`],
      total > 0 && ["Rate", rate ? `${bytes(rate)}/s` : "–"],
      ["Time left", seconds === null ? "Unknown" : duration(1000 * Math.max(1, seconds))],
      blocked > 0 && ["Blocked", plural(blocked, "move")],
      ["Partitions that lack a replica", count(rebalance.under_replicated.length)],
    ]));
}

function moveRow({ partition, holders, wanted, state, blocked_by: why, progress, bytes_total: total, bytes_left: left }, status) {
  const isMap = partition === status.partitions.length;
  const labels = (ids) => (ids.length ? h("span", { class: "node-list" }, ids.map(nodeLabel)) : h("span", { class: "muted" }, "–"));
  return [
    h("span", { class: "nowrap" }, isMap ? "Cluster map" : partition),
    labels(holders.filter((id) => !wanted.includes(id))),
    labels(wanted.filter((id) => !holders.includes(id))),
    [badge(...(STATES[state] ?? ["muted", state])), why && ` ${why}`],
    bar(progress, isMap ? "Cluster map" : `Partition ${partition}`, state === "blocked" && "warn"),
    bytes(total ? left : null),
  ];
}

/** A fraction as a bar. `kind` is "warn" or "bad" for the colours of `badge`. */
export function bar(value, label, kind) {
  return h("div", { class: ["move-progress", kind] },
    h("progress", { value, "aria-label": label }), h("span", null, `${Math.floor(100 * value)}%`));
}
