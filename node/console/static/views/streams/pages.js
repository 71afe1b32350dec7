/**
 * One page of a stream, tag or partition, with links to its neighbours.
 *
 * The URL has the `order` in which events are shown, and either `from`, the number at which the page begins, or
 * `to`, the number at which it ends. A page with `to` is read in the opposite direction, and then reversed.
 */
import { h } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { current, go, href } from "../../lib/router.js";
import { card, copyButton, empty } from "../../lib/ui.js";
import { pager } from "./links.js";
import { recheckPage } from "./removals.js";
import { eventList, keptRow, noteRow, rangeText } from "./rows.js";
import { curl, pythonRead } from "./snippets.js";

/**
 * Read the page that the URL selects. Resolves to its `element` and the `page` from `Source.page`.
 * @param {import("./source.js").Source} source
 * @param {import("./filters.js").Selection} selection
 */
export async function pageCard(source, selection, signal) {
  const { from, to, isOldestFirst, types, since, until } = selection;
  const isReversed = to !== undefined;
  const backward = isOldestFirst === isReversed;
  const page = await source.page({ from: to ?? from, backward, types, since, until }, signal);

  // Where the neighbouring pages begin, seen from this one; null if there are none.
  const behind = backward ? Math.max(page.start + 1, page.low) : Math.min(page.start - 1, page.high);
  const before = page.low <= behind && behind <= page.high ? behind : null;
  const [older, newer] = backward ? [page.next, before] : [before, page.next];

  const { element, list } = eventList(source);
  const kept = page.events.map((event) => row(source, event, selection.open));
  recheckPage(source, types, kept, signal);
  const rows = kept.map((one) => one.element);
  if (!backward) rows.reverse();
  if (older === null && page.oldest > 1 && page.low === page.oldest) {
    rows.push(noteRow(`${rangeText(source, 1, page.oldest - 1)}: deleted.`));
  } else if (page.deleted) {
    rows.push(noteRow(`${plural(page.deleted, "deleted event")} passed over.`));
  }
  list.append(...(isOldestFirst ? rows.reverse() : rows));

  const searched = page.next === null ? null : searchedRange(source, page, backward);
  const links = neighbours(older, newer, isOldestFirst);
  const actions = [
    pager(links),
    page.read && copyButton("Copy as curl", () => curl(source.locate(page.read))),
    page.read && copyButton("Copy as Python", () => pythonRead(source, page.read)),
  ];
  const hint = page.events.length ? plural(page.events.length, "event") + (searched && types.length ? `. Searched: ${searched}` : "") : null;
  return {
    page,
    element: card({ title: "Events", hint, actions },
      rows.length > 0 && element,
      !page.events.length && nothingHere(source, selection, page, searched, links[backward ? "Older" : "Newer"]),
      page.events.length > 15 && h("div", { class: "events-footer" }, pager(links, "Pages, below the list"))),
  };
}

function row(source, event, open) {
  const number = source.numberOf(event);
  const onToggle = (isOpen) => {
    const { path, params } = current();
    params.delete("open", number);
    if (isOpen) params.append("open", number);
    go(path, params, { replace: true });
  };
  return keptRow(source, event, { isOpen: open.includes(number), onToggle });
}

function searchedRange(source, { start, next }, backward) {
  return (backward ? rangeText(source, next + 1, start) : rangeText(source, start, next - 1)).toLowerCase();
}

/** The links to other pages by label. Each keeps the filters and the order. */
function neighbours(older, newer, isOldestFirst) {
  const [toOlder, toNewer] = isOldestFirst ? ["to", "from"] : ["from", "to"];
  const link = (key, number) => {
    const { path, params } = current();
    for (const one of ["from", "to", "open"]) params.delete(one);
    if (key) params.set(key, number);
    return href(path, params);
  };
  const links = {
    Newest: newer !== null && (isOldestFirst ? link("to", "end") : link()),
    Newer: newer !== null && link(toNewer, newer),
    Older: older !== null && link(toOlder, older),
    Oldest: older !== null && (isOldestFirst ? link() : link("to", 1)),
  };
  return isOldestFirst ? Object.fromEntries(Object.entries(links).reverse()) : links;
}

/** A page without events. If it has a next page, the search is not finished. */
function nothingHere(source, { types, since, until }, page, searched, onward) {
  if (searched) return empty(`No match in ${searched}`, h("a", { href: onward }, "Keep searching"));
  if (!page.newest) return empty(`This ${source.kind} has no events yet`);
  if (types.length || since || until || source.prefix) return empty("No matching events", "Change the filters, or go to another page.");
  return empty("No events on this page", `The newest ${source.unit} is ${count(page.newest)}.`);
}
