/** The members, and the replicas that are moving. Only a partition's leader knows the progress of its move. */

import { get } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { poll } from "../../lib/poll.js";
import { cluster } from "../../lib/session.js";
import { badge, card, empty, facts, loading, nodeLabel, notice, table, update } from "../../lib/ui.js";
import { askMembers } from "./members.js";

const POLL_MS = 2000;
const STATES = { up: ["ok", "Up"], suspect: ["warn", "Suspect"], down: ["bad", "Down"] };
const MEMBERSHIPS = { joining: ["info", "Joining"], leaving: ["warn", "Leaving"] };

export function renderMembership(root, params, signal) {
  root.append(loading());
  poll(async () => {
    const status = cluster();
    const answers = await askMembers((node) => (node === status.node ? status : get("/v1/cluster", null, { node, signal })));
    const views = new Map(answers.map(({ node, value }) => [node.id, value]));
    // A node without a replica of a partition reports the target replicas, so the leader's report is used.
    const partitions = status.partitions.map((one) => views.get(one.owner)?.partitions[one.partition] ?? one);
    update(root, summary(status), members(status, partitions), moves(answers, status));
  }, POLL_MS, signal);
}

/** Only a machine's second and later nodes name it. Its first node has the machine's id. */
const machineOf = (node) => node.machine || node.id;
const hasMachines = (status) => status.nodes.some((node) => node.machine);

function summary(status) {
  const zones = new Set(status.nodes.map((node) => node.zone).filter(Boolean));
  return card(null, facts([
    ["Members", count(status.nodes.length)],
    ...(hasMachines(status) ? [["Machines", count(new Set(status.nodes.map(machineOf)).size)]] : []),
    ["Zones", zones.size ? count(zones.size) : "None"],
    ["Partitions", count(status.partitions.length)],
    ["Replication factor", count(status.replication_factor)],
    ["Map version", count(status.map_version)],
  ]));
}

function members(status, partitions) {
  const row = (node) => {
    const [held, wanted] = ["replicas", "wanted"].map((key) => partitions.filter((one) => one[key].includes(node.id)).length);
    return [
      nodeLabel(node.id),
      badge(...STATES[node.state]),
      node.membership in MEMBERSHIPS ? badge(...MEMBERSHIPS[node.membership]) : "Member",
      ...(hasMachines(status) ? [machineOf(node)] : []),
      node.zone || h("span", { class: "muted" }, "–"),
      h("span", { class: "mono nowrap" }, node.address),
      count(partitions.filter((one) => one.owner === node.id).length),
      held === wanted ? count(held) : `${held} → ${wanted}`,
    ];
  };
  const hint = ["Add and remove nodes with ", h("code", null, "allsource cluster apply"), "."];
  const numbers = ["Leads", "Replicas"].map((label) => ({ label, numeric: true }));
  const machine = hasMachines(status) ? ["Machine"] : [];
  return card({ title: "Members", hint },
    table(["Node", "State", "Membership", ...machine, "Zone", "Address", ...numbers], status.nodes.map(row)));
}

function moves(answers, status) {
  const byPartition = new Map(answers.flatMap(({ value }) => (value?.moves ?? []).map((move) => [move.partition, [move, value]])));
  const rows = [...byPartition].sort(([a], [b]) => a - b).map(([, found]) => moveRow(...found));
  const silent = answers
    .filter(({ node, value }) => !value && status.partitions.some((one) => one.owner === node.id))
    .map(({ node }) => node.id);
  return card({ title: "Replica moves", hint: rows.length > 0 && `${plural(rows.length, "partition")} left to move.` },
    h("div", { class: "stack" },
      silent.length > 0 && notice("warn", `No response from ${silent.join(", ")}. Moves of the partitions led there are not shown.`),
      rows.length
        ? table(["Partition", "Leader", "Voters", "Target", "Progress"], rows)
        : empty("No replica is moving", "Moves appear here when a node joins, leaves or is replaced.")));
}

function moveRow(move, leader) {
  const partition = leader.partitions[move.partition]; // the cluster map's own partition is not listed
  const labels = (ids) => h("span", { class: "node-list" }, ids.map(nodeLabel));
  return [
    partition ? move.partition : "Cluster map",
    nodeLabel(leader.node),
    labels(move.voters),
    labels(move.wanted),
    move.catching_up.length
      ? move.catching_up.map((replica) => progress(replica, partition?.commit_index))
      : h("span", { class: "muted" }, "Waiting"),
  ];
}

function progress({ node, missing_entries: missing }, entries) {
  if (missing == null) return h("div", { class: "muted nowrap" }, `Waiting for ${node}`);
  const copied = entries ? Math.max(0, 1 - missing / entries) : Number(missing === 0);
  return h("div", { class: "move-progress" },
    h("progress", { value: copied, "aria-label": `Copied to ${node}` }),
    `${node} is ${plural(missing, "entry", "entries")} behind`);
}
