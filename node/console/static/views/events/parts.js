/** What the views across all streams share. */
import { request } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { plural } from "../../lib/format.js";
import { current, href } from "../../lib/router.js";
import { card, copyButton, empty, errorBox, loading, notice } from "../../lib/ui.js";
import { parseEvents } from "../streams/json.js";
import { pager } from "../streams/links.js";
import { recheckPage } from "../streams/removals.js";
import { eventList, keptRow } from "../streams/rows.js";
import { curl } from "../streams/snippets.js";
import { PAGE_CHARACTERS, PAGE_EVENTS, READS_PER_PAGE } from "../streams/source.js";

/** The parsed response to a GET, with the data of events as text, and its `size`. */
export async function getEvents(path, query, signal) {
  const text = await (await request("GET", path, { query, signal })).text();
  return { ...parseEvents(text), size: text.length };
}

/** A list of events of any streams. Until the signal aborts, it loses what is erased or deleted. */
export function listOf(events, signal, { isOpen = false } = {}) {
  const { element, list } = eventList(null);
  const rows = events.map((event) => keptRow(null, event, { isOpen }));
  list.append(...rows.map((row) => row.element));
  recheckPage(null, [], rows, signal);
  return element;
}

/**
 * Add to `content` a page of a route's events, newest first. A later page has its `cursor` in the URL.
 * @param {object} options `actions` are further buttons, and `nothing` stands in for an empty first page.
 */
export function appendPage(content, path, filters, { actions, nothing }, signal) {
  const from = current().params.get("cursor");
  const given = Object.entries({ ...filters, direction: "backward", limit: PAGE_EVENTS, from }).filter(([, value]) => value);
  const query = Object.fromEntries(given);
  const result = content.appendChild(h("div", { class: "stack" }));

  const load = async () => {
    result.replaceChildren(card(null, loading()));
    try {
      const { events, next, isRestricted } = await readPage(path, query, signal);
      const links = { Newest: from && linkTo(null), Older: next && linkTo(next) };
      const buttons = [pager(links), actions, copyButton("Copy as curl", () => curl({ path, query }))];
      const absence = next ? empty("No match so far", h("a", { href: links.Older }, "Keep searching")) : from ? empty("No older events") : nothing;
      result.replaceChildren(
        card({ title: "Events", hint: events.length > 0 && plural(events.length, "event"), actions: buttons },
          events.length ? listOf(events, signal) : absence,
          events.length > 15 && h("div", { class: "events-footer" }, pager(links, "Pages, below the list"))));
      if (isRestricted) result.prepend(notice("info", "The search covers only the streams that your grants let you read."));
    } catch (error) {
      if (signal.aborted) return;
      if (error.name !== "ApiError") throw error;
      result.replaceChildren(errorBox(error, error.status !== 400 && load));
    }
  };
  return load();
}

function linkTo(cursor) {
  const { path, params } = current();
  params.delete("cursor");
  if (cursor) params.set("cursor", cursor);
  return href(path, params);
}

/** A node examines a bounded range for each request, so a page may take several. */
async function readPage(path, query, signal) {
  const page = { events: [], next: query.from, size: 0 };
  for (let reads = 0; reads < READS_PER_PAGE; reads += 1) {
    const found = await getEvents(path, { ...query, from: page.next, limit: PAGE_EVENTS - page.events.length }, signal);
    page.events.push(...found.events);
    Object.assign(page, { next: found.next_from, size: page.size + found.size, isRestricted: found.restricted });
    if (!page.next || page.events.length >= PAGE_EVENTS || page.size > PAGE_CHARACTERS) break;
  }
  return page;
}
