/** Where each consumer group stands with a stream, for that stream's page. */

import { get } from "../../lib/api.js";
import { h, name } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { poll } from "../../lib/poll.js";
import { href } from "../../lib/router.js";
import { can, me } from "../../lib/session.js";
import { badge, card, notice, table, update } from "../../lib/ui.js";
import { errorText, streamLink } from "./parts.js";

const POLL_MS = 5000;
const GROUPS_MAX = 50;
const COLUMNS = ["Group", "Status", { label: "Handled up to", numeric: true }, "Details"];
const STATUSES = {
  handled: ["ok", "Handled"],
  skipped: ["warn", "Skipped"],
  waiting: ["info", "Waiting"],
  retrying: ["warn", "Retrying"],
  parked: ["warn", "Parked"],
  failed: ["bad", "Failed"],
  outside_filter: ["muted", "Outside its filter"],
};
const WAITS = {
  resume: "The group is paused.",
  member: "No worker holds the stream's partition.",
  database: "The worker waits for its database.",
};

/** Keep `element` current. It stays empty if the user sees no group. */
export function followStandings(element, stream, signal) {
  if (!(me().unrestricted || can("ops") || can("consume"))) return;
  poll(async () => {
    try {
      const found = await get("/v1/streams/-/groups", { id: stream, limit: GROUPS_MAX }, { signal });
      const hint = found.next_after && `The first ${GROUPS_MAX}. The command allsource groups stream lists all.`;
      update(element, found.groups.length > 0 && card({ title: "Consumer groups", hint }, table(COLUMNS, found.groups.map(row))));
    } catch (error) {
      if (error.name !== "ApiError") throw error;
      update(element, notice("warn", `The consumer groups did not load: ${error.message}`));
    }
  }, POLL_MS, signal);
}

function row(standing) {
  const { group, status, handled_version: handled, current_version: current, discarded, error } = standing;
  const skipped = standing.skipped_versions;
  return [
    h("a", { class: "group-name", href: href("/group", { id: group }) }, name(group)),
    badge(...(STATUSES[skipped && status === "handled" ? "skipped" : status] ?? ["muted", status])),
    status === "outside_filter" ? "–" : `${count(handled)} of ${count(current)}`,
    [skipped && skippedText(...skipped), discarded > 0 && `${plural(discarded, "discarded event")}. `, detailsOf(standing), error && errorText(error)],
  ];
}

function skippedText(first, last) {
  return first === last ? `Version ${first} was skipped. ` : `Versions ${first} to ${last} were skipped. `;
}

function detailsOf({ status, parked, attempts, waits_for: waitsFor, blocking_stream: blocking }) {
  if (status === "retrying") return `${plural(attempts, "attempt")} so far.`;
  if (status === "parked") return `${plural(parked, "parked event")}.`;
  return blocking ? ["Behind ", streamLink(blocking), "."] : WAITS[waitsFor];
}
