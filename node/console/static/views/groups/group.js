/** A consumer group's page: its lag, members, failures, retries, controls and parked events. */

import { lineChart } from "../../lib/chart.js";
import { h, name } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { go, href } from "../../lib/router.js";
import { isReadOnly } from "../../lib/session.js";
import { card, empty, facts, loading, page, table, update } from "../../lib/ui.js";
import { controlsOf } from "./controls.js";
import { failureBanner } from "./failures.js";
import { parkedEvents } from "./parked.js";
import { failed, oldestOf, statusBadge } from "./parts.js";
import { follow, getGroup, HISTORY_MS, record, watch } from "./sampling.js";

const MEANINGS = {
  failing: "Workers are running, but cannot get past the error below.",
  stopped: "No worker holds a partition. The group continues when one starts.",
  paused: "The workers start no events until the group is resumed.",
};
const PARTITION_COLUMNS = [
  "Partition",
  ...["Lag", "Handled up to", "Newest", "Parked"].map((label) => ({ label, numeric: true })),
];

export function renderGroup(root, params, signal) {
  const id = params.get("id");
  if (!id) return go("/groups", null, { replace: true });

  const [problem, summary, bars, positions, members, buttons] = Array.from({ length: 6 }, () => h("div"));
  const chart = lineChart({ label: "Lag over time", format: count, minStep: 1 });
  const controls = controlsOf(id, () => refresh());
  const failures = failureBanner(controls);
  const parked = parkedEvents(id, params.get("after"), controls, () => refresh(), signal);
  const sampled = `Sampled by this tab while the console is open, for up to ${HISTORY_MS / 60_000} minutes.`;
  const content = h("div", { class: "stack" },
    card(null, summary),
    failures.element,
    h("div", { class: "columns" },
      card({ title: "Lag over time", hint: sampled }, chart.element),
      card({ title: "Lag by partition", hint: "Stored events that pass the group's filter and are not handled yet." },
        bars,
        h("details", { class: "group-positions" }, h("summary", null, "Show as a table"), positions))),
    h("div", { class: "columns" }, card("Members", members), !isReadOnly() && card("Controls", buttons)),
    parked.element);
  const body = h("div", null, loading());
  const back = h("a", { href: href("/groups") }, "Consumer groups");
  root.append(page([h("span", { class: "muted" }, "Group"), " ", name(id)], { subtitle: back }, problem, body));

  const refresh = watch(async (consistency) => {
    try {
      const group = await getGroup(id, "", { consistency }, signal);
      follow(id);
      controls.setGroup(group);
      chart.update([{ name: "Lag", color: "var(--accent)", points: record(group) }]);
      update(summary, summaryOf(group));
      failures.show(group);
      update(bars, lagBars(group.partitions));
      update(positions, partitionTable(group.partitions));
      update(members, memberTable(group));
      update(buttons, controls.panel());
      update(body, content);
      const reads = await parked.load(group, consistency);
      update(problem);
      return 5 + reads;
    } catch (error) {
      const isMissing = error.code === "not_found";
      update(problem, !isMissing && failed(error, refresh));
      if (isMissing) update(body, card(null, empty("No such group", "It was deleted, or its first worker has not started yet.")));
      else if (error.status === 403 || !content.isConnected) update(body);
      return 12;
    }
  }, signal);
}

function summaryOf(group) {
  return h("div", { class: "group-summary" },
    facts([
      ["Status", statusBadge(group)],
      ["Lag", `${group.lag_is_exact === false ? "about " : ""}${count(group.lag)}`],
      ["Oldest unhandled", oldestOf(group)],
      ["Parked", count(group.parked)],
      ["Members", count(group.members.length)],
    ]),
    group.filter && h("p", { class: "muted group-filter" }, "Handles ", filterOf(group.filter), "."),
    group.ordered && h("p", { class: "muted group-order" }, "Ordered: one member handles all partitions, and any others stand by."),
    group.status in MEANINGS && h("p", { class: "muted" }, MEANINGS[group.status]));
}

function filterOf({ prefix, prefixes, types, not_types: excluded, notices }) {
  const list = (names) => names.map((one, at) => [at > 0 && ", ", h("span", { class: "mono" }, name(one))]);
  const starts = prefixes?.length ? prefixes : [prefix];
  return [
    types.length ? ["the types ", list(types)] : "all types",
    excluded.length > 0 && [" except ", list(excluded)],
    starts[0] ? [" in streams that begin with ", list(starts)] : " in all streams",
    notices && ", and notices of deletions",
  ];
}

function lagBars(partitions) {
  const worst = partitions.reduce((most, one) => (one.lag > most.lag ? one : most));
  const caption = worst.lag ? `Highest: ${count(worst.lag)} in partition ${worst.partition}` : "Every partition is caught up";
  const labelEvery = Math.ceil(partitions.length / 8);
  return h("figure", { class: "group-bars" },
    h("figcaption", null, caption),
    h("div", { "aria-hidden": true }, partitions.map(({ partition, lag }) =>
      h("div", {
        title: `Partition ${partition}: ${count(lag)}`,
        "data-label": partition % labelEvery ? null : partition,
      }, lag > 0 && h("i", { style: { height: `${((100 * lag) / worst.lag).toFixed(1)}%` } })))));
}

function partitionTable(partitions) {
  return table(PARTITION_COLUMNS, partitions.map((one) =>
    [one.partition, one.lag, one.position, one.newest, one.parked].map((value) => count(value))));
}

function memberTable({ members, partitions, status }) {
  if (!members.length) {
    return empty("No members", status === "paused" ? "The workers of a paused group hold no partitions." : "No worker holds a partition.");
  }
  const row = (member) => {
    const held = partitions.filter((one) => one.member === member);
    return held.length > 0 && [
      member === null ? h("span", { class: "muted" }, "Unassigned") : h("span", { class: "mono" }, name(member)),
      [ranges(held.map((one) => one.partition)), h("div", { class: "hint" }, plural(held.length, "partition"))],
      count(held.reduce((sum, one) => sum + one.lag, 0)),
    ];
  };
  return table(["Member", "Partitions", { label: "Lag", numeric: true }], [...members, null].map(row).filter(Boolean));
}

/** Ascending numbers as `0–3, 7, 9–10`. */
function ranges(numbers) {
  const runs = [];
  for (const number of numbers) {
    if (runs.at(-1)?.at(-1) === number - 1) runs.at(-1).push(number);
    else runs.push([number]);
  }
  return runs.map((run) => (run.length > 1 ? `${run[0]}–${run.at(-1)}` : run[0])).join(", ");
}
