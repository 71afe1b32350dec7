/** The Top view: who has caused the load of the last minute, and which node is slow. */

import { get } from "../lib/api.js";
import { h, name } from "../lib/dom.js";
import { bytes, count, duration } from "../lib/format.js";
import { poll } from "../lib/poll.js";
import { can } from "../lib/session.js";
import { badge, card, empty, errorBox, loading, nodeLabel, notice, page, table, update } from "../lib/ui.js";

const POLL_MS = 2000;
const PEERS_SHOWN = 3;
const numeric = (label) => ({ label, numeric: true });
const percent = (part) => (part == null ? "–" : `${Math.round(100 * part)}%`);
const RATES = ["Share", "Requests/s", "Appended/s", "Read/s", "Bytes/s", "Errors/s"]
  .map((label) => ({ ...numeric(label), class: "top-rate" }));
const NODE_FIGURES = ["Loop load", "Loop delay", "Sync now", "Sync p50", "Sync p99", "Commit p99"].map(numeric);

export const routes = { "/top": render };

function render(root, params, signal) {
  const body = h("div", { class: "stack top" }, loading());
  root.append(page("Top", { subtitle: "The load of the last minute, estimated from a sample of the requests." }, body));
  if (!can("ops") && !can("admin")) {
    update(body, card(null, empty("You have no access to this page", "It needs the role ops or admin.")));
    return;
  }
  poll(async () => {
    try {
      update(body, sections(await get("/v1/cluster/top", { timeout: "3s" }, { signal })));
    } catch (error) {
      if (error.name !== "ApiError") throw error;
      update(body, errorBox(error));
    }
  }, POLL_MS, signal);
}

function sections(load) {
  const stream = (row) => (row.stream ? name(row.stream) : badge("muted", "Needs the role admin"));
  return [
    load.findings.length > 0 && notice("info", load.findings.map((finding) => h("p", null, finding))),
    card("Nodes", table(["Node", "Round trips", ...NODE_FIGURES], load.nodes.map(nodeRow))),
    busiest("Users", load.users, ["User"], (row) => [name(row.user)]),
    busiest("Clients", load.clients, ["Client", "Address", "User"], (row) => [name(row.client || "–"), row.address, name(row.user)]),
    busiest("Streams", load.streams, ["Stream", "Partition"], (row) => [stream(row), row.partition]),
    busiest("Partitions", load.partitions, ["Partition", "Leader"], (row) => [row.partition, row.leader ? nodeLabel(row.leader) : "–"]),
  ];
}

function nodeRow(node) {
  const slowest = Object.entries(node.round_trips_ms).sort((a, b) => b[1] - a[1]).slice(0, PEERS_SHOWN);
  return [
    nodeLabel(node.id),
    node.error ? badge("warn", "No report") : slowest.map(([peer, ms]) => `${peer}: ${duration(ms)}`).join(", ") || "–",
    percent(node.loop_load),
    ...[node.loop_delay_ms, node.sync_now_ms, node.sync_p50_ms, node.sync_p99_ms, node.commit_p99_ms].map(duration),
  ];
}

function busiest(title, rows, columns, cellsOf) {
  const figures = ({ share, per_s: rates }) => [
    h("span", { class: "top-share", style: { "--share": percent(share) } }, percent(share)),
    ...[rates.requests, rates.events_appended, rates.events_read].map(count),
    bytes(rates.bytes),
    count(rates.errors),
  ];
  return card(title, rows.length
    ? table([...columns, ...RATES], rows.map((row) => [...cellsOf(row), ...figures(row)]))
    : empty("No requests in the last minute"));
}
