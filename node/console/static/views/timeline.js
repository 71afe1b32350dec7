/** The failover timeline: the chart, the incidents in sentences, and the changes of leaders in a zoomed range. */

import { followHistory, rangeOf, rangePicker } from "../lib/activity.js";
import { get } from "../lib/api.js";
import { conditionWarnings, warningBoxes, warningsRegion } from "../lib/conditions.js";
import { decisionsOf } from "../lib/decisions.js";
import { h } from "../lib/dom.js";
import { count, duration, time } from "../lib/format.js";
import { KEPT_MS, lastSeconds } from "../lib/history.js";
import { closeUp, incidentsOf, pauseText } from "../lib/incidents.js";
import { poll } from "../lib/poll.js";
import { go, href } from "../lib/router.js";
import { can, cluster, onCluster } from "../lib/session.js";
import { card, copyButton, empty, errorBox, icon, loading, nodeLabel, notice, page, table, update } from "../lib/ui.js";
import { timelineChart } from "./timeline-chart.js";

export const routes = { "/timeline": render };

const PATH = "/timeline";
const POLL_MS = 1000;
const RANGE_S = 900;
const ZOOM_MIN_MS = 10;
const ROWS_MAX = 200;
const MAP_VERSIONS_MAX = 100;
const ICONS = { loss: "bad", stop: "warn", return: "ok", removal: "info", empty: "warn", election: "info", reassignment: "warn", readmission: "ok" };

function render(root, params, signal) {
  const [zoom, seconds] = [zoomOf(params), rangeOf(params, RANGE_S)];
  const chart = timelineChart((range) => go(PATH, range), signal);
  const [problem, observer, incidentList, changes] = [h("div"), h("span"), h("div"), h("div")];
  const hint = zoom
    ? `${duration(zoom.to - zoom.from)} from ${time(zoom.from, { ms: true })}`
    : "Live. Drag across the chart, or choose an incident, to zoom in.";
  const panels = h("div", { class: "stack", hidden: true },
    card({ title: "Leaders", hint, actions: zoom ? zoomLinks(zoom) : legend() }, chart.element),
    card({ title: "Incidents", hint: observer }, incidentList),
    changes);
  const warnings = warningsRegion();
  const subtitle = "Which node led each partition, and how long writes had to wait.";
  root.append(page("Failover timeline", { subtitle, actions: rangePicker(PATH, zoom ? null : seconds) }, problem, panels, warnings));
  onCluster((status) => update(warnings, warningBoxes(warnings, conditionWarnings(status))), signal);

  let decisions = [];
  if (can("read", "$cluster")) followDecisions((found) => (decisions = found), signal);
  followHistory((history, error) => {
    panels.hidden = !history;
    update(problem, problemBox(history, error, zoom));
    if (!history) return;
    const incidents = [...incidentsOf(history), ...decisions.filter((one) => one.time >= history.since)].sort((a, b) => b.time - a.time);
    chart.update({ history, incidents, groups: byPreferredLeader(history), ...(zoom ?? lastSeconds(history, seconds)) });
    update(observer, `Since ${time(history.since)}, now reported by ${history.node}`);
    drawIncidents(incidentList, incidents, zoom);
    update(changes, zoom && changeTable(incidents, zoom));
  }, POLL_MS, signal);
}

/** Call `callback` with the decisions about lost nodes, whenever the cluster map has changed. */
function followDecisions(callback, signal) {
  let version = 1;
  poll(async () => {
    if (cluster().map_version <= version) return;
    const query = { direction: "backward", limit: MAP_VERSIONS_MAX, consistency: "local" };
    const { events } = await get("/v1/streams/$cluster/events", query, { signal });
    version = events[0].version;
    callback(decisionsOf(events));
  }, POLL_MS, signal);
}

/** The range in the URL's `from` and `to`, in Unix milliseconds; null if there is no valid one. */
function zoomOf(params) {
  const [from, to] = ["from", "to"].map((key) => (/^\d{1,14}$/.test(params.get(key)) ? Number(params.get(key)) : NaN));
  return from < to ? { from, to: Math.max(to, from + ZOOM_MIN_MS) } : null;
}

function zoomLinks({ from, to }) {
  const length = to - from;
  const link = (label, before, after) =>
    h("a", { class: "button", href: href(PATH, { from: Math.round(from + before * length), to: Math.round(to + after * length) }) }, label);
  return [
    link("Earlier", -0.5, -0.5),
    link("Later", 0.5, 0.5),
    length > ZOOM_MIN_MS && link("Zoom in", 0.25, -0.25),
    length < KEPT_MS && link("Zoom out", -1.5, 1.5),
    h("a", { class: "button primary", href: href(PATH) }, "Back to live"),
  ];
}

function legend() {
  const keys = { loss: "Node failure", decision: "Replicas reassigned", election: "Election", outage: "No writes" };
  return h("div", { class: "timeline-legend" },
    Object.entries(keys).map(([kind, label]) => h("span", null, h("i", { class: kind }), label)));
}

function problemBox(history, error, zoom) {
  // The page's header reports a lost connection, and the history stays useful without one.
  if (error && !(history && error.code === "unreachable")) return errorBox(error);
  if (!history) return card(null, loading());
  return zoom && (zoom.to < history.since || zoom.from > history.now) &&
    notice("info", `This range is outside the history, which begins at ${time(history.since)}. Nodes keep the last 15 minutes.`);
}

/** Partitions with the same preferred leader fail over together, so their rows are adjacent. */
function byPreferredLeader(history) {
  const { nodes, partitions } = cluster();
  const groups = new Map(nodes.map((node) => [node.id, []]));
  for (const partition of history.leaders.keys()) {
    const preferred = partitions[partition]?.wanted[0];
    groups.set(preferred, [...(groups.get(preferred) ?? []), partition]);
  }
  return [...groups.values()].filter((group) => group.length);
}

function drawIncidents(element, incidents, zoom) {
  const list = element.querySelector("ol") ?? h("ol", { class: "incidents" });
  update(list, incidents.slice(0, ROWS_MAX).map((incident) => incidentItem(incident, zoom)));
  update(element, list, omitted(incidents), !incidents.some((one) => ["loss", "reassignment"].includes(one.kind)) && noFailover());
}

function incidentItem(incident, zoom) {
  const range = closeUp(incident);
  const isShown = zoom && incident.time >= zoom.from && incident.time <= zoom.to;
  const kind = incident.isOpen ? "bad" : ICONS[incident.kind];
  return h("li", null,
    h("a", { href: href(PATH, range), class: kind, "aria-current": isShown ? "true" : null },
      icon(kind),
      h("time", null, time(incident.time)), " ",
      h("span", null, h("strong", null, incident.cause), " ", incident.effect)));
}

function noFailover() {
  const title = "No node went down in this time";
  const { nodes, replication_factor: factor } = cluster();
  const [advice, command] = nodes.length < 3 || factor < 3
    ? ["A failover needs three nodes, and three replicas of each partition. To try one, run this in an empty directory:", "allsource launch --demo"]
    : ["To see a failover, kill a node's process while this page is open. On a local test cluster, this kills and restarts nodes under load:", "allsource drill kill-node --running"];
  return empty(title, [advice, h("span", { class: "command" }, h("code", null, command), copyButton("Copy", () => command))]);
}

/** The chart's details as text, which a keyboard and a screen reader can reach. */
function changeTable(incidents, { from, to }) {
  const outages = incidents
    .flatMap((incident) => [...incident.outages, ...incident.related])
    .filter((one) => one.end >= from && one.start <= to)
    .sort((a, b) => a.start - b.start || a.partition - b.partition);
  const leader = (id, otherwise) => (id ? nodeLabel(id) : h("span", { class: "muted" }, otherwise));
  const row = ({ partition, start, end, isOpen, before, after, term }) => [
    partition, time(start, { ms: true }), leader(before, "unknown"), leader(after, isOpen ? "none yet" : "unknown"),
    count(after ? term : null), pauseText(end - start),
  ];
  const columns = ["Partition", "Writes stopped", "Old leader", "New leader", ...["Term", "Without writes"].map((label) => ({ label, numeric: true }))];
  return outages.length > 0 && card("Leader changes in this range", omitted(outages), table(columns, outages.slice(0, ROWS_MAX).map(row)));
}

function omitted({ length }) {
  return length > ROWS_MAX && h("p", { class: "hint" }, `The list shows ${ROWS_MAX} of ${count(length)}.`);
}
