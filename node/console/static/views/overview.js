/** The overview: health, warnings, namespaces, charts, nodes, disks and partitions. `overview-health.js` adds to the server's verdict. */

import { followHistory, rangeOf, rangePicker } from "../lib/activity.js";
import { lineChart } from "../lib/chart.js";
import { stateBadges, warningBoxes, warningsRegion } from "../lib/conditions.js";
import { connection, onConnection } from "../lib/connection.js";
import { h } from "../lib/dom.js";
import { bytes, count, duration, plural, time } from "../lib/format.js";
import { lastSeconds } from "../lib/history.js";
import { closeUp, incidentsOf } from "../lib/incidents.js";
import { href } from "../lib/router.js";
import { can, cluster, nodeColor, onCluster } from "../lib/session.js";
import { badge, card, errorBox, icon, loading, nodeLabel, notice, page, table, update } from "../lib/ui.js";
import { movesSummary } from "./operations/moves.js";
import { followChecks } from "./overview-checks.js";
import { disksCard } from "./overview-disks.js";
import { healthOf, LAG_MAX, lagOf, partitionsOf, stopReasonsOf, warningsOf } from "./overview-health.js";
import { namespacesCard } from "./overview-namespaces.js";
import { highest, latest, lowest, ofNode, total } from "./overview-traffic.js";

export const routes = { "/": render };

const POLL_MS = 2000;
const RANGE_S = 300;
const NODE_LINES_MAX = 4;
/** Under load, a replica that keeps up still lacks a few entries. */
const IN_SYNC_LAG = 20;
const AVAILABILITY = { no_quorum: ["no quorum", "bad"], no_leader: ["no leader", "bad"], no_storage: ["no writes", "bad"], unknown: ["unknown"] };
const UNKNOWN_HEALTH = { level: "muted", sentence: "The cluster's health is unknown.", margin: "No node responds." };

const line = (name, color, points) => ({ name, color: `var(--${color})`, points });

const CHARTS = [
  {
    title: "Appends",
    hint: "Per second",
    format: count,
    series: (history) => [
      line("appends", "accent", total(history, "appends_per_s")),
      line("events", "muted", total(history, "events_per_s")),
    ],
  },
  {
    title: "Reads",
    hint: "Per second, without subscriptions",
    format: count,
    series: (history) => [line("reads", "accent", total(history, "reads_per_s"))],
  },
  {
    title: "Latency",
    hint: "Each percentile of the slowest node",
    format: duration,
    series: (history) => [
      line("append p99", "accent", highest(history, "append_p99_ms")),
      line("p50", "muted", highest(history, "append_p50_ms")),
      line("read p99", "text", highest(history, "read_p99_ms")),
    ],
  },
  {
    title: "Disk free",
    hint: "Without the space kept for compactions",
    format: bytes,
    base: 1024,
    minStep: 1,
    series: (history) => {
      const { nodes } = cluster();
      if (nodes.length <= NODE_LINES_MAX) {
        return nodes.map(({ id }) => ({ name: id, color: nodeColor(id), points: ofNode(history, id, "disk_free_bytes") }));
      }
      return [
        line("least", "accent", lowest(history, "disk_free_bytes")),
        line("most", "muted", highest(history, "disk_free_bytes")),
      ];
    },
  },
];

function render(root, params, signal) {
  const seconds = rangeOf(params, RANGE_S);
  const health = h("div", { role: "status", "aria-label": "Health" });
  const lastIncident = h("div", { class: "health-incident" });
  const warnings = warningsRegion();
  const [nodes, owners] = [h("div"), h("div", { class: "owners" })];
  const [moves, disks] = [h("div", { class: "moves" }), h("div", { class: "disks" })];
  const namespaces = h("div", { class: "namespaces" });
  const detail = h("p", { class: "hint partition-detail", "aria-hidden": true });
  const traffic = trafficCharts(seconds);
  const picker = rangePicker("/", seconds);
  const { cluster: name, replication_factor: factor, partitions: { length }, storage, durability } = cluster();
  const subtitle = `${name} · ${plural(length, "partition")} · ${plural(factor, "replica")} each · ${storage} · ${durability}`;
  root.append(page("Overview", { subtitle, actions: picker },
    h("div", { class: "card health" }, health, lastIncident),
    warnings,
    moves,
    namespaces,
    traffic.element,
    card("Nodes", nodes),
    disks,
    card({ title: "Partitions", hint: "By leader. A mark stands for each replica." }, owners, detail)));

  let [history, checks] = [null, null];
  const draw = () => {
    const status = cluster();
    const partitions = partitionsOf(status, history?.lag);
    const found = warningsOf(status, partitions, checks);
    update(health, healthSummary(connection().state === "lost" ? UNKNOWN_HEALTH : healthOf(status, found, checks)));
    update(warnings, warningBoxes(warnings, found));
    update(moves, movesSummary(status));
    update(nodes, nodeTable(status, partitions, history, checks));
    update(namespaces, namespacesCard(status, checks));
    update(disks, disksCard(status));
    drawOwners(owners, status, partitions);
  };
  followChecks((newest) => {
    checks = newest;
    draw();
  }, signal);
  onCluster(draw, signal);
  onConnection(draw, signal);
  followHistory((newest, error) => {
    history = newest;
    const incidents = history ? incidentsOf(history) : [];
    picker.hidden = Boolean(history?.redacted);
    update(lastIncident, incidentLink(incidents.find((one) => one.kind === "loss")));
    traffic.update(history, incidents, error);
    draw();
  }, POLL_MS, signal);

  // The tooltip of a partition is out of reach for the keyboard.
  const describe = (event) => update(detail, event.target.closest(".partition")?.title);
  owners.addEventListener("pointerover", describe);
  owners.addEventListener("focusin", describe);
}

/** A verdict of `overview-health.js`. */
export function healthSummary({ level, sentence, margin }) {
  return h("div", { class: ["health-summary", level] },
    icon(level), h("div", null, h("p", { class: "health-sentence" }, sentence), h("p", { class: "muted" }, margin)));
}

function incidentLink(incident) {
  return incident && [
    h("p", { class: "hint" }, `Last incident, at ${time(incident.time)}`),
    h("a", { href: href("/timeline", closeUp(incident)) }, `${incident.cause} ${incident.effect.split(/(?<=\.) /, 1)}`),
  ];
}

/** The charts keep their elements, because a user may be reading one with the pointer or the keyboard. */
function trafficCharts(seconds) {
  const charts = CHARTS.map((spec) => ({ ...spec, chart: lineChart({ ...spec, label: spec.title }) }));
  const grid = h("div", { class: "traffic" }, charts.map(({ title, hint, chart }) => card({ title, hint }, chart.element)));
  const remark = h("div");
  return {
    element: h("div", { class: "stack" }, remark, grid),
    update(history, incidents, error) {
      grid.hidden = !history || history.redacted;
      update(remark, trafficRemark(history, error));
      if (grid.hidden) return;
      const marks = incidents.filter((one) => one.kind === "loss").map((one) => one.time);
      for (const { chart, series } of charts) chart.update(series(history), { ...lastSeconds(history, seconds), marks });
    },
  };
}

function trafficRemark(history, error) {
  if (!isJoined(cluster())) return null;
  if (error && !(history && error.code === "unreachable")) return errorBox(error);
  if (!history) return card(null, loading());
  return history.redacted && notice("muted", "Traffic, disk use and replica lag are hidden. They need the role ops or admin.");
}

function nodeTable(status, partitions, history, checks) {
  const numeric = (label) => ({ label, numeric: true });
  const hasZones = status.nodes.some((node) => node.zone);
  const hasMachines = status.nodes.some((node) => node.machine);
  const hasFigures = history && !history.redacted;
  const columns = [
    "Node", "State", numeric("Leads"), numeric("Replicas"),
    ...(hasFigures ? ["Appends/s", "Reads/s", "Append p99", "Lag"].map(numeric) : []),
    ...(hasMachines ? ["Machine"] : []),
    ...(hasZones ? ["Zone"] : []),
    "Address",
  ];
  const row = (node) => {
    const figures = (node.state !== "down" && latest(history, node.id)) || {};
    return [
      nodeLabel(node.id),
      stateBadges(node, stopBadge(stopReasonsOf(node, checks))),
      count(isJoined(status) ? partitions.filter((one) => one.owner === node.id).length : null),
      count(partitions.filter((one) => one.replicas.some((replica) => replica.node === node.id)).length),
      ...(hasFigures
        ? [
            count(figures.appends_per_s),
            count(figures.reads_per_s),
            duration(figures.append_p99_ms),
            count(lagOf(node.id, partitions)),
          ]
        : []),
      ...(hasMachines ? [node.machine || node.id] : []),
      ...(hasZones ? [node.zone || "–"] : []),
      h("span", { class: "mono muted nowrap" }, node.http_address),
    ];
  };
  return table(columns, status.nodes.map(row));
}

/** A node that has not joined knows neither the leaders nor the history. */
function isJoined(status) {
  return status.joined !== false;
}

function stopBadge(reasons) {
  return reasons.length > 0 && h("span", { title: reasons.join("; ") }, badge("info", "do not stop"));
}

/** One group of partitions for each leader. A change replaces only the partitions that it affects. */
function drawOwners(element, status, partitions) {
  const [none, level, nodes] = isJoined(status) ? ["No leader", "bad", status.nodes] : ["Leader unknown", "muted", []];
  const leaders = [...(partitions.some((one) => one.owner === null) ? [null] : []), ...nodes.map((node) => node.id)];
  const groups = leaders.map((leader) => {
    const label = leader === null ? none : `Led by ${leader}`;
    const color = leader === null ? `var(--${level})` : nodeColor(leader);
    const group = [...element.children].find((one) => one.ariaLabel === label) ??
      h("div", { role: "group", "aria-label": label, class: leader === null && "leaderless", style: { "--color": color } },
        h("h3"), h("div", { class: "partitions" }));
    const led = partitions.filter((one) => one.owner === leader);
    update(group.firstChild,
      leader === null ? badge(level, label) : nodeLabel(leader), h("span", { class: "hint" }, plural(led.length, "partition")));
    update(group.lastChild, led.length ? led.map(partitionTile) : h("p", { class: "hint" }, "Leads nothing"));
    return group;
  });
  update(element, groups);
}

function partitionTile(one) {
  const working = one.replicas.filter((replica) => !replica.fault);
  const lag = Math.max(0, ...working.map((replica) => replica.lag ?? 0));
  const isKnown = working.every((replica) => replica.lag !== null);
  const expected = Math.max(one.replicas.length, one.wanted.length);
  const [note, kind] =
    one.availability in AVAILABILITY ? AVAILABILITY[one.availability]
    : working.length < expected ? [`${working.length} of ${expected}`, "warn"]
    : one.isMoving ? ["moving"]
    : lag > IN_SYNC_LAG ? [`lag ${count(lag)}`, lag > LAG_MAX && "warn"]
    : [isKnown ? "in sync" : `${working.length} of ${working.length}`];
  const replicas = one.replicas.map(({ node, fault, lag: behind }) =>
    fault ? `${node}: ${fault}` : `${node} ${node === one.owner ? "leads" : behind ? `lags by ${count(behind)}` : "follows"}`);
  const title = `Partition ${one.partition}, term ${one.term}: ${replicas.join(", ")}.${one.size === null ? "" : ` It holds ${bytes(one.size)}.`}`;
  const link = can("read") ? { href: href("/partition", { id: one.partition }) } : { role: "img", tabindex: 0 };
  return h("a", { ...link, class: "partition", title, "aria-label": title },
    h("b", null, one.partition),
    h("span", { class: "replicas" },
      one.replicas.map(({ node, fault }) => h("i", { class: !fault && "up", style: { "--color": nodeColor(node) } }))),
    h("small", { class: kind }, note),
    one.size !== null && h("small", { class: "size" }, bytes(one.size)));
}
