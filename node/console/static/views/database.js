/** The overview of one database: health, warnings, consumer groups and retention. `overview-health.js` decides what it says. */

import { warningBox } from "../lib/conditions.js";
import { connection, onConnection } from "../lib/connection.js";
import { h } from "../lib/dom.js";
import { bytes, count, duration, time } from "../lib/format.js";
import { poll } from "../lib/poll.js";
import { href } from "../lib/router.js";
import { can, cluster, onCluster, outage } from "../lib/session.js";
import { badge, card, empty, errorBox, facts, loading, page, update } from "../lib/ui.js";
import { groupTable } from "./groups/list.js";
import { failed } from "./groups/parts.js";
import { loadPolicyTable } from "./operations/retention.js";
import { followChecks } from "./overview-checks.js";
import { databaseHealthOf, databaseWarningsOf, groupWarnings, TIMER_LATE_MS_MAX } from "./overview-health.js";
import { healthSummary } from "./overview.js";

export const routes = { "/": render };

const POLICIES_MS = 30_000;
const GROUPS_MAX = 10;
const UNKNOWN = { level: "muted", sentence: "The database's health is unknown.", margin: "The server does not respond." };
const UNAVAILABLE = { level: "bad", sentence: "The database is unavailable.", margin: "Check PostgreSQL and the network to it." };
const FAILED = { level: "bad", sentence: "The store is unavailable.", margin: "See the server's log." };

function render(root, params, signal) {
  const health = h("div", { role: "status", "aria-label": "Health" });
  const warnings = h("section", { class: "warnings", "aria-label": "Warnings" });
  const [figures, groups] = [h("div"), h("div")];
  const details = h("div", { class: "stack" },
    warnings,
    (can("ops") || can("consume")) && groups,
    (can("ops") || can("delete")) && retentionCard(signal));
  const { database, server_version: serverVersion, version } = cluster();
  const server = serverVersion && ` · PostgreSQL ${serverVersion}`;
  root.append(page("Overview", { subtitle: `${database}${server} · allsource ${version}` },
    h("div", { class: "card health" }, health, figures),
    details));

  let checks = null;
  const draw = () => {
    const status = cluster();
    const failure = connection().state === "lost" ? UNKNOWN : outage() && (serverVersion ? UNAVAILABLE : FAILED);
    const found = databaseWarningsOf(status, checks);
    details.hidden = figures.hidden = Boolean(failure);
    update(health, healthSummary(failure ?? databaseHealthOf(status, found, checks)));
    update(figures, status.stored_bytes !== null && figuresOf(status));
    update(warnings,
      found.map((warning) => warningBox(warning)),
      found.some(({ steps }) => steps.some((step) => step.command)) &&
        h("p", { class: "hint" }, serverVersion
          ? "The commands need the database's URL in ALLSOURCE_NODE."
          : "The commands need the directory's address in ALLSOURCE_NODE. Stop this server before you run them."));
  };
  followChecks((newest) => {
    checks = newest;
    update(groups, groupsCard(checks));
    draw();
  }, signal);
  onCluster(draw, signal);
  onConnection(draw, signal);
}

function figuresOf({ stored_bytes: size, timers_late_ms: lateMs, retention_holds: holds, suspended_policies: suspended }) {
  const delay = `${duration(lateMs)} late`;
  return facts([
    ["Timers", lateMs > TIMER_LATE_MS_MAX ? badge("warn", delay) : lateMs >= 1000 ? delay : "On time"],
    ["Retention", suspended ? badge("warn", "Suspended") : !holds ? "–" : holds.length ? badge("warn", "Held back") : "No holds"],
    ["Size", bytes(size)],
  ]);
}

/** The groups with problems come first, so that the limit does not hide them. */
function groupsCard({ groups, groupsError, pending, unchecked }) {
  const header = { title: "Consumer groups", actions: h("a", { class: "button", href: href("/groups") }, "All groups") };
  if (pending.size || groupsError) return card(header, groupsError ? errorBox(groupsError) : loading());
  const shown = groups.toSorted((a, b) => groupWarnings(b).length - groupWarnings(a).length).slice(0, GROUPS_MAX);
  const hint = [
    `As of ${time(Date.now())}.`,
    shown.length < groups.length && ` The first ${shown.length} of ${count(groups.length)}.`,
    unchecked.size > 0 && " Only the groups that your grants cover are listed.",
  ];
  return card({ ...header, hint },
    shown.length ? groupTable(shown) : empty("No consumer groups yet", "A group appears here when its first worker starts."));
}

function retentionCard(signal) {
  const body = h("div", null, loading());
  const load = async () => update(body, await loadPolicyTable(signal).catch((error) => failed(error, load)));
  poll(load, POLICIES_MS, signal);
  const actions = h("a", { class: "button", href: href("/operations", { tab: "retention" }) }, "Open retention");
  return card({ title: "Retention policies", actions }, body);
}
