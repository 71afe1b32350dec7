/** The state of scavenging on each node, and the button that starts it on all. */

import { get, send } from "../../lib/api.js";
import { connection } from "../../lib/connection.js";
import { h } from "../../lib/dom.js";
import { ago, bytes, count, plural } from "../../lib/format.js";
import { poll } from "../../lib/poll.js";
import { can, isDatabase } from "../../lib/session.js";
import { badge, button, card, confirmTyped, empty, loading, nodeLabel, notice, table, toast, update } from "../../lib/ui.js";
import { listed } from "../../lib/words.js";
import { backupTimeOf } from "./backups.js";
import { askMembers, failureBadge } from "./members.js";

const POLL_MS = 2000;
const ACTIVITIES = { waiting: "Waiting", rewriting: "Rewriting", purging: "Purging" };

export function renderScavenging(root, params, signal) {
  if (isDatabase() || !can("admin")) return root.append(card("Scavenging", alternatives()));
  const [skipped, reports, problems] = [h("div"), h("div", null, loading()), h("div", { class: "stack" })];

  async function refresh() {
    const answers = await askMembers((node) => get("/v1/scavenge", null, { node, signal }));
    const confirmed = Math.max(...answers.map(({ value }) => value?.covers ?? 0));
    const numbers = ["Pending deletions", "Rewritten entries", "Removed", "Last complete purge"];
    update(reports, table(["Node", "State", ...numbers.map((label) => ({ label, numeric: true }))], answers.map((one) => row(one, confirmed))));
    update(problems, answers.map((one) => warnings(one, confirmed)));
  }

  async function start() {
    const { unnamed } = connection();
    if (unnamed.length) return update(skipped, notice("warn", `Nothing was started. Reload the page first, so that it can reach ${listed(unnamed)}.`));
    const kept = await keptForBackup(signal);
    const body = `${kept}, so that a wrong deletion can be undone. Scavenging removes them: only events that are already in a backup `
      + "can then be restored. If a deletion may be wrong, take a backup first.";
    if (kept && !(await confirmTyped({ title: "Scavenge before the next backup?", body, name: "scavenge", action: "Scavenge" }))) return;
    const failed = (await scavengeAll()).filter(({ value }) => !value);
    const reason = ({ node, error }) => h("p", null, error ? `${node.id}: ${error.message}` : `${node.conditions[0].reason}.`);
    update(skipped, failed.length > 0 && notice("bad",
      h("strong", null, "Scavenging did not start on every node, so deleted data may remain."), failed.map(reason)));
    if (!failed.length) toast("Scavenging started on every node");
    await refresh();
  }

  const header = {
    title: "Scavenging",
    hint: "Nodes remove deleted events from their files in the background. Start it now if you must know that the data is gone.",
    actions: button("Scavenge now", start, { kind: "primary" }),
  };
  root.append(skipped, card(header, reports), problems);
  poll(refresh, POLL_MS, signal);
}

/** How somebody scavenges who cannot do it on this page. */
function alternatives() {
  const code = (text) => h("code", null, text);
  if (isDatabase()) {
    return empty("A command scavenges a database", ["Run ", code("allsource scavenge"),
      " with the role that owns the tables. It removes deleted events from their files, and appends and reads wait meanwhile."]);
  }
  return empty("Scavenging needs the role admin", ["Nodes remove deleted events from their files in the background. To do it now, run ",
    code("allsource scavenge"), " beside the cluster's config file, or sign in as a user with that role. Without users, open the link that ",
    code("allsource config console-link"), " prints."]);
}

/** Send the two requests of a scavenge (rule 143). A node that is down leads no partition, so it has nothing to prepare. */
async function scavengeAll() {
  const first = await askMembers((node) => send("POST", "/v1/scavenge", { node }));
  const covers = Math.min(...first.filter(({ value, error }) => value || error).map(({ value }) => value?.prepared ?? 0));
  return Promise.all(first.map((answer) => answer.value
    ? send("POST", "/v1/scavenge", { node: answer.node.id, body: { covers } }).then(() => answer, (error) => ({ node: answer.node, error }))
    : answer));
}

/** What the nodes keep for the next backup, in words; empty if certainly nothing. Each deletion is on several replicas. */
async function keptForBackup(signal) {
  if (!can("ops")) return "The nodes may keep deleted events for the next backup (counting them needs the role ops)";
  const answers = await askMembers((node) => get("/v1/backup/deletions", null, { node, signal }));
  const reports = answers.flatMap(({ value }) => value ?? []);
  const counts = reports[0]?.counts.map((_, partition) => Math.max(...reports.map((one) => one.counts[partition])));
  const total = (counts ?? []).reduce((sum, one) => sum + one, 0);
  const isComplete = reports.every((one) => one.is_complete) && (!answers.some(({ error }) => error) || await takesNoBackups(signal));
  if (!total) return isComplete ? "" : "The nodes may keep deleted events for the next backup (not every node could count them)";
  return `The nodes keep the events of ${isComplete ? "" : "at least "}${plural(total, "deletion")} for the next backup`;
}

async function takesNoBackups(signal) {
  const answers = (await askMembers((node) => backupTimeOf(node, signal))).filter((answer) => "value" in answer);
  return answers.length > 0 && answers.every(({ value }) => value === null);
}

function row(answer, confirmed) {
  const { node, value: report } = answer;
  return [
    nodeLabel(node.id),
    report ? stateBadge(report, confirmed) : failureBadge(answer),
    count(report?.pending_deletions),
    count(report?.rewritten_entries),
    bytes(report?.removed_bytes),
    report?.purged_at === 0 ? "Never" : ago(report && report.purged_at * 1000),
  ];
}

/** Whether a scavenge has confirmed more deletions on another node, and this one has no reason to lag behind. */
function hasMissed({ requested, finished, covers, problems, erased_timers: timers }, confirmed) {
  return covers < confirmed && finished >= requested && !problems.length && !timers;
}

function stateBadge(report, confirmed) {
  const { state, requested, finished, problems, checkpoints, erased_timers: timers } = report;
  if (hasMissed(report, confirmed)) return badge("warn", "Missed");
  if (state in ACTIVITIES || finished < requested) return badge("info", ACTIVITIES[state] ?? "Starting");
  if (!requested) return badge("muted", "Idle");
  if (problems.length || checkpoints.length || timers) return badge("warn", "Incomplete");
  return report.may_hold_deleted ? badge("muted", "Newer deletions remain") : badge("ok", "Finished");
}

function warnings({ node, value: report }, confirmed) {
  return report && [
    hasMissed(report, confirmed) && "it has missed the last scavenge, so its files may still hold deleted data. Scavenge again.",
    ...report.problems,
    report.erased_timers > 0 && `${plural(report.erased_timers, "pending timer")} may hold erased data; the node's log has the names`,
    ...report.checkpoints.map((one) => `the checkpoint ${one.name} may hold deleted data`),
  ].filter(Boolean).map((text) => notice("warn", h("strong", null, `${node.id}: `), text));
}
