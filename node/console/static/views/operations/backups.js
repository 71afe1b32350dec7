/** The age of the last backup, and each node's checkpoints. */

import { get, request } from "../../lib/api.js";
import { h, name } from "../../lib/dom.js";
import { ago, bytes, time } from "../../lib/format.js";
import { poll } from "../../lib/poll.js";
import { card, empty, facts, loading, nodeLabel, table, update } from "../../lib/ui.js";
import { askMembers, failureBadge } from "./members.js";

/** The age is a metric, and rendering all metrics takes a node several milliseconds. */
const POLL_MS = 15_000;
const BACKUP_AGE = /^allsource_backup_age_seconds(?:\{.*\})? (\S+)$/m;

/** The time of the newest backup that a node was told of, in Unix milliseconds; null if there is none. */
export async function backupTimeOf(node, signal) {
  const metrics = await (await request("GET", "/metrics", { node, signal })).text();
  const ageS = Number(BACKUP_AGE.exec(metrics)?.[1]);
  return Number.isNaN(ageS) ? null : Date.now() - ageS * 1000;
}

export function renderBackups(root, params, signal) {
  async function ask(node) {
    const [backupAt, checkpoints] = await Promise.all([
      backupTimeOf(node, signal),
      get("/v1/checkpoints", null, { node, signal }).then((found) => found.checkpoints, (error) => {
        if (error.code === "not_supported") return [];
        throw error;
      }),
    ]);
    return { backupAt, checkpoints };
  }

  root.append(loading());
  poll(async () => {
    const answers = await askMembers(ask);
    update(root, lastBackup(answers), checkpointList(answers));
  }, POLL_MS, signal);
}

/** A node that was down during a backup does not know of it, so the newest time of any node counts. */
function lastBackup(answers) {
  const newest = Math.max(0, ...answers.map(({ value }) => value?.backupAt ?? 0));
  const silent = answers.filter(({ value }) => !value);
  const none = silent.length ? "No backup is known" : "No backup yet";
  return card("Last backup",
    h("div", { class: "stack" },
      newest
        ? facts([["Taken", ago(newest)], ["Contains events until", time(newest, { date: true })]])
        : empty(none, ["Run ", h("code", null, "allsource backup DESTINATION"), " to take one."]),
      silent.map((answer) => h("div", { class: "actions" }, nodeLabel(answer.node.id), failureBadge(answer)))));
}

function checkpointList(answers) {
  const checkpoints = answers.flatMap(({ value }) => value?.checkpoints ?? []);
  const row = (one) => [
    name(one.name),
    nodeLabel(one.node),
    h("span", { class: "nowrap" }, time(one.taken, { date: true })),
    bytes(one.size_bytes),
  ];
  return card({ title: "Checkpoints", hint: "A checkpoint is a copy of one node's store, on that node's own disk." },
    checkpoints.length
      ? table(["Name", "Node", "Taken", { label: "Size", numeric: true }], checkpoints.map(row))
      : empty("No checkpoints", ["Run ", h("code", null, "allsource checkpoint NAME"), " to make one on every node."]));
}
