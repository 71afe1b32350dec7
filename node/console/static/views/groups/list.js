/** The list of consumer groups. */

import { get } from "../../lib/api.js";
import { h, name, svg, visible } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { go, href } from "../../lib/router.js";
import { can, isDatabase, me } from "../../lib/session.js";
import { button, card, copyButton, empty, loading, page, table, update } from "../../lib/ui.js";
import { granted } from "../streams/grants.js";
import { program } from "../streams/snippets.js";
import { failed, oldestOf, pager, statusBadge } from "./parts.js";
import { record, watch } from "./sampling.js";

const PAGE_SIZE = 15;
const COLUMNS = [
  "Group",
  "Status",
  { label: "Lag", numeric: true },
  { label: "Trend", class: "group-wide" },
  { label: "Oldest unhandled", numeric: true, class: "group-wide" },
  { label: "Parked", numeric: true },
  { label: "Members", numeric: true, class: "group-wide" },
  { label: "Last error", class: "group-wide" },
];

export function renderList(root, params, signal) {
  const subtitle = "Workers that share events, with each stream handled in order.";
  const seesAll = me().unrestricted || can("ops") || can("consume", "*");
  if (!seesAll && !can("consume")) {
    const hint = ["Viewing groups needs the role ", h("code", null, "consume"), " or ", h("code", null, "ops"), "."];
    root.append(page("Consumer groups", { subtitle }, card(null, empty("You have no access to consumer groups", hint))));
    return;
  }

  const [prefix, after] = [params.get("prefix") || null, params.get("after")];
  const [problem, body, search] = [h("div"), h("div", null, loading()), searchForm(prefix)];
  const scope = !seesAll && h("p", { class: "hint" }, "Only the groups that your grants cover are listed.");
  root.append(page("Consumer groups", { subtitle, actions: search }, problem, body, scope));

  const refresh = watch(async (consistency) => {
    try {
      const found = await get("/v1/groups", { prefix, after, limit: PAGE_SIZE, consistency }, { signal });
      const turn = (next) => go("/groups", { prefix, after: next });
      const isFirstUse = !found.groups.length && !prefix && !after;
      search.hidden = isFirstUse;
      update(problem);
      update(body,
        card(null, isFirstUse ? firstUse() : groupTable(found.groups)),
        pager(after, found.next_after, turn));
      return 3 * found.groups.length + 4;
    } catch (error) {
      update(problem, failed(error, refresh));
      body.querySelector(".loading")?.remove();
      return 2 * PAGE_SIZE;
    }
  }, signal);
}

function searchForm(prefix) {
  const input = h("input", { type: "search", "aria-label": "Name prefix", placeholder: "Name prefix", value: prefix ?? "" });
  const onsubmit = (event) => {
    event.preventDefault();
    go("/groups", { prefix: input.value || null });
  };
  return h("form", { class: "actions", role: "search", onsubmit }, input, button("Search", null, { type: "submit" }));
}

/** A table of groups from a new response. It adds a sample to each group's trend. */
export function groupTable(groups) {
  if (!groups.length) return empty("No group matches", h("a", { href: href("/groups") }, "Show all groups"));
  return table(COLUMNS, groups.map((group) => [
    [
      h("a", { class: "group-name", href: href("/group", { id: group.group }) }, name(group.group)),
      group.ordered && h("div", { class: "hint" }, "Ordered"),
    ],
    statusBadge(group),
    `${group.lag_is_exact === false ? "about " : ""}${count(group.lag)}`,
    sparkline(record(group)),
    oldestOf(group),
    h("span", { class: group.parked ? "group-parked" : "muted" }, count(group.parked)),
    count(group.members.length),
    h("bdi", { class: "group-last-error muted" }, visible((group.retries[0]?.error ?? group.last_error)?.replace(/\s+/g, " ") ?? "–")),
  ]));
}

/** The shape of the lag's samples, from zero to their maximum. */
function sparkline(samples) {
  const points = samples.filter(([, lag]) => lag !== null);
  const [from, to] = [points[0][0], points.at(-1)[0]];
  const top = Math.max(1, ...points.map(([, lag]) => lag));
  const place = ([time, lag]) => [(100 * (time - from)) / (to - from || 1), 20 - (20 * lag) / top].map((one) => one.toFixed(1));
  return svg("svg", { class: "group-sparkline", viewBox: "0 0 100 20", "aria-hidden": true },
    svg("path", { d: `M${points.map(place).join("L")}H100` }));
}

/** A worker with a name and a prefix that the user's grants allow. */
function example() {
  const [groups, [prefix]] = [granted("consume", "groups"), granted("read", "streams").prefixes];
  const usable = groups.prefixes.filter((one) => !one.includes("/"));
  const own = usable.find((one) => one === prefix) ?? usable[0];
  const group = own === undefined ? (groups.names[0] ?? "my-group") : `${own}my-group`;
  return [
    "",
    `@client.consumer(${JSON.stringify(group)}, ${prefix ? `prefix=${JSON.stringify(prefix)}, ` : ""}poison="park")`,
    "def handle(event, context):",
    "    print(event.stream, event.type, event.data)",
    "",
    "handle.run()",
  ];
}

function firstUse() {
  const code = program(example()).replace(/ +$/gm, "");
  const setting = isDatabase() ? "ALLSOURCE_NODE to the database's URL" : "ALLSOURCE_SECRET to the client secret or a token";
  return h("div", { class: "group-first-use" },
    empty("No consumer groups yet", `A group appears here when its first worker starts. Set ${setting}, and run this one:`),
    h("pre", { tabindex: 0 }, h("code", null, code)),
    copyButton("Copy the code", () => code));
}
