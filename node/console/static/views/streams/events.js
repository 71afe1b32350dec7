/** The views of a stream, a tag, a partition, and the live events of a prefix. */
import { h, name } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { canChange } from "../../lib/session.js";
import { button, card, empty, errorBox, loading, notice, page, tabs } from "../../lib/ui.js";
import { followStandings } from "../groups/standings.js";
import { openAppend } from "./append.js";
import { deleteStream, eraseStream } from "./deletions.js";
import { filterForm, selectionOf } from "./filters.js";
import { canAppend, canRead, granted, grantedUnder, ownPrefixes, readablePrefix, tagOf } from "./grants.js";
import { sourceLink } from "./links.js";
import { liveCard } from "./live.js";
import { pageCard } from "./pages.js";
import { Source } from "./source.js";
import { streamTimers } from "./timers.js";

/** @param {"stream"|"tag"|"partition"} kind */
export function renderEvents(kind, root, params, signal) {
  const id = params.get("id") ?? "";
  const source = new Source(kind, id, kind === "partition" ? (params.get("prefix") ?? "") : "");
  const isLive = params.has("live");
  const facts = h("span");
  const content = h("div", { class: "stack" });
  /** The stream's version on the page: 0 without events, and undefined if the page does not tell. */
  let shown = () => undefined;
  const removals = kind === "stream" && canChange("delete", id) && h("div", { class: "actions" },
    button("Erase…", () => eraseStream(id, shown()), { class: "destructive" }),
    button("Delete…", () => deleteStream(id, shown()), { class: "destructive" }));
  const actions = [
    removals,
    kind === "stream" && canAppend(id) && button("Append event", () => openAppend(id), { kind: "primary" }),
  ];
  const title = [h("span", { class: "muted" }, source.title), " ", name(id)];
  root.append(page(title, { subtitle: [backLink(), facts], actions }, content));

  if (!id) return content.append(card(null, empty(`This address names no ${kind}`, "Choose one from the list of streams.")));
  if (!canRead(source)) return content.append(denied(kind === "partition" ? { id } : null, `/${kind}`));
  const selection = validSelection(params, content, href(`/${kind}`, { id }));
  if (!selection) return;
  const prefix = kind === "partition" ? source.readable : "";
  const filters = { id, prefix: source.prefix || null, type: selection.types };
  if (kind === "stream" && !id.startsWith("$")) content.append(streamTimers(id, signal));
  content.append(
    tabs([
      { id: "pages", label: "Browse", href: href(`/${kind}`, filters) },
      { id: "live", label: "Follow live", href: href(`/${kind}`, { ...filters, live: 1 }) },
    ], isLive ? "live" : "pages"),
    filterForm(params, { unit: source.unit, isLive, hasPrefix: kind === "partition" }),
    ...onlyGranted(prefix, source.prefix));
  if (isLive) {
    const live = liveCard(source, prefix, selection.types, signal);
    shown = live.newest;
    return content.append(live.element);
  }

  const result = content.appendChild(h("div"));
  let standings = null;
  const load = async () => {
    result.replaceChildren(card(null, loading()));
    try {
      const found = await pageCard(source, selection, signal);
      result.replaceChildren(found.element);
      shown = () => found.page.newest;
      facts.replaceChildren(...factsOf(source, found.page));
      if (kind === "stream" && !id.startsWith("$") && !standings) {
        standings = content.insertBefore(h("div", { class: "group-standings" }), result.nextSibling);
        followStandings(standings, id, signal);
      }
    } catch (error) {
      if (signal.aborted) return;
      if (error.name !== "ApiError") throw error;
      const absence = absenceOf(error);
      if (absence) shown = () => 0;
      if (absence && removals) removals.hidden = !error.details.deleted_at;
      if (error.code === "stream_deleted") for (const action of actions) if (action) action.hidden = true;
      result.replaceChildren(absence ? card(null, absence) : errorBox(error, load));
    }
  };
  return load();
}

/** The new events of all streams with a prefix. */
export function renderLive(root, params, signal) {
  const prefix = params.get("prefix") ?? "";
  const content = h("div", { class: "stack" });
  const title = prefix ? [h("span", { class: "muted" }, "Streams that begin with"), " ", name(prefix)] : "All events";
  root.append(page(title, { subtitle: backLink(prefix) }, content));
  const readable = readablePrefix(prefix);
  if (readable === null) return content.append(denied({}, "/live"));
  const selection = validSelection(params, content, href("/live", { prefix }));
  if (!selection) return;
  content.append(filterForm(params, { isLive: true, hasPrefix: true }), ...onlyGranted(readable, prefix),
    liveCard(null, readable, selection.types, signal).element);
}

/** The notices for a result of `readablePrefix`. */
export function onlyGranted(readable, prefix) {
  if (!Array.isArray(readable)) return [];
  const lacksSnapshots = grantedUnder(prefix).length > readable.length;
  const omitted = lacksSnapshots ? ". Their snapshots are left out." : "";
  return [notice("info", `Only the prefixes granted to you are shown: ${ownPrefixes(readable).join(", ")}${omitted}`)];
}

function backLink(prefix) {
  return h("a", { href: href("/streams", { prefix: prefix || null }) }, "Streams");
}

/** The URL's selection. If it is invalid, says so in `content` and returns null. */
export function validSelection(params, content, reset) {
  try {
    return selectionOf(params);
  } catch (error) {
    content.append(errorBox(error), h("a", { href: reset }, "Open without filters"));
    return null;
  }
}

/** With `params`, offers the same view for each prefix that the user may read. */
export function denied(params, path) {
  const prefixes = params ? granted("read", "streams").prefixes : [];
  const links = prefixes.map((prefix) => [" ", h("a", { href: href(path, { ...params, prefix }) }, name(prefix))]);
  const hint = links.length ? ["You can read the streams that begin with:", links] : "Ask an operator for the role read.";
  const areTooMany = links.length > 0 && readablePrefix("") === null;
  return card(null, empty(areTooMany ? "Choose one of your prefixes" : "Your grants do not cover these events", hint));
}

function absenceOf({ code, details }) {
  if (code === "stream_deleted") return empty("This stream is deleted forever", "Its name cannot be used again.");
  if (code === "needs_nodes") return empty("A database does not have this stream", "The server writes these records to its log.");
  if (code !== "not_found") return null;
  if (!details.deleted_at) return empty("This stream does not exist", "The first append creates it.");
  return empty("This stream is deleted", `An append reopens it at version ${count(details.deleted_at + 1)}.`);
}

function factsOf(source, { newest, partition }) {
  const tag = source.kind === "stream" && tagOf(source.id);
  return [
    newest > 0 && [`newest ${source.unit} ${count(newest)}`],
    // The control partition, which holds `$cluster` and `$audit`, cannot be read as a whole.
    source.kind !== "partition" && !source.id.startsWith("$") && ["partition ", sourceLink("partition", String(partition))],
    tag && ["tag ", sourceLink("tag", tag)],
  ].filter(Boolean).flatMap((fact) => [" · ", ...fact]);
}
