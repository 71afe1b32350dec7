/** The members, and the replicas that are moving. */

import { conditionWarnings, stateBadges, warningBoxes, warningsRegion } from "../../lib/conditions.js";
import { h } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { onCluster } from "../../lib/session.js";
import { card, facts, nodeLabel, table, update } from "../../lib/ui.js";
import { withHolders } from "../overview-health.js";
import { movesInDetail } from "./moves.js";

export function renderMembership(root, params, signal) {
  const warnings = warningsRegion();
  onCluster((status) => {
    update(warnings, warningBoxes(warnings, conditionWarnings(status)));
    update(root, warnings, summary(status), members(status, withHolders(status)), movesInDetail(status));
  }, signal);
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
      stateBadges(node),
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
    table(["Node", "State", ...machine, "Zone", "Address", ...numbers], status.nodes.map(row)));
}
