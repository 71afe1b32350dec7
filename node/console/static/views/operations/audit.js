/** The audit log: pages of the stream `$audit`, newest first. `from` in the URL is a page's first version. */

import { get } from "../../lib/api.js";
import { h, name } from "../../lib/dom.js";
import { count, plural, time } from "../../lib/format.js";
import { poll } from "../../lib/poll.js";
import { href } from "../../lib/router.js";
import { badge, card, empty, errorBox, loading, nodeLabel, table, update } from "../../lib/ui.js";
import { sourceLink } from "../streams/links.js";

const PAGE_SIZE = 25;
const POLL_MS = 3000;
const COLUMNS = ["Time", "Action", "Outcome", "User", "Address", "Node"];
const OUTCOMES = { ActDone: ["ok", "Done"], ActFailed: ["bad", "Failed"], TurnedAway: ["warn", "Rejected"] };

export function renderAudit(root, params, signal) {
  const from = params.get("from");
  let hasPage = false;

  async function load() {
    try {
      // Asking for a stream that does not exist would put a 404 into the browser's log at every poll.
      const exists = hasPage || (await get("/v1/streams", { prefix: "$audit", limit: 1 }, { signal })).streams.length > 0;
      if (!exists) return update(root, auditCard(null, empty("No records yet")));
      const found = await get("/v1/streams/$audit/events", { direction: "backward", from, limit: PAGE_SIZE }, { signal });
      hasPage = true;
      update(root, auditCard(pager(found), table(COLUMNS, found.events.map(row))));
    } catch (error) {
      if (!signal.aborted && !(hasPage && error.code === "unreachable")) update(root, errorBox(error, load));
    }
  }

  root.append(loading());
  return from ? load() : poll(load, POLL_MS, signal);
}

function auditCard(actions, content) {
  const hint = "Membership changes, backups, deletions and rejected credentials, newest first.";
  return card({ title: "Audit log", hint, actions }, content);
}

function pager({ events, current_version: newest, next_from: older }) {
  const first = events[0]?.version ?? 0;
  const link = (label, from) => h("a", { class: "button", href: href("/operations", { tab: "audit", from }) }, label);
  return [
    events.length > 0 && h("span", { class: "hint" }, `${count(newest - first + 1)}–${count(newest - first + events.length)} of ${count(newest)}`),
    first < newest && link("Newer", first + PAGE_SIZE < newest ? first + PAGE_SIZE : null),
    older && link("Older", older),
  ];
}

function row({ type, timestamp, data }) {
  const record = data ?? {};
  const notes = [
    record.result !== "done" && record.result,
    record.before && `before version ${record.before}`,
    record.forever && "forever",
    record.versions && (record.versions === "all" ? "all versions" : `versions ${record.versions}`),
    record.times > 1 && `${count(record.times)} times`,
    record.missing > 0 && `${plural(record.missing, "earlier record")} only in the node's log`,
  ].filter(Boolean);
  const stream = record.stream && sourceLink("stream", record.stream);
  return [
    h("span", { class: "nowrap" }, time(record.at ?? timestamp, { date: true })),
    h("div", { class: "audit-action" },
      stream && record.operation ? [record.operation, " ", stream] : name(record.what ?? ""),
      notes.length > 0 && h("div", { class: "hint" }, name(notes.join(" · ")))),
    badge(...(OUTCOMES[type] ?? ["muted", type])),
    name(record.who ?? ""),
    h("span", { class: "mono nowrap" }, record.address),
    record.node && nodeLabel(record.node),
  ];
}
