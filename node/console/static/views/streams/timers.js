/** Lists of pending timers: one line for each, which opens to show its event. */
import { request } from "../../lib/api.js";
import { h, name } from "../../lib/dom.js";
import { duration, plural, time } from "../../lib/format.js";
import { poll } from "../../lib/poll.js";
import { href } from "../../lib/router.js";
import { badge, card, notice, update } from "../../lib/ui.js";
import { parseEvents } from "./json.js";
import { labelLinks, sourceLink } from "./links.js";
import { payloadOf, payloadView } from "./payload.js";
import { dataCell, eventFacts } from "./rows.js";

export const STREAM_TIMERS = "/v1/streams/-/timers";
const POLL_MS = 5000;
const NEXT_TIMERS = 5;

/** A stream's next timers, as an element that is empty while there are none. */
export function streamTimers(stream, signal) {
  const element = h("div");
  followTimers(element, STREAM_TIMERS, { id: stream }, ({ timers }, now) => {
    const actions = timers.length > NEXT_TIMERS && h("a", { class: "button", href: href("/timers", { stream }) }, "Show all");
    return timers.length > 0 &&
      card({ title: "Pending timers", hint: plural(timers.length, "timer"), actions }, timerList(timers.slice(0, NEXT_TIMERS), now, false));
  }, signal);
  return element;
}

/**
 * Show in `element` what `draw` returns for a route's response and the node's time, and keep it current. An open
 * row stays in place: meanwhile, the list only loses the timers that are gone.
 */
export function followTimers(element, path, query, draw, signal) {
  const isPaused = () => element.querySelector("details[open]");
  poll(async () => {
    try {
      const response = await request("GET", path, { query, signal });
      const now = Date.parse(response.headers.get("date")) || Date.now(); // the browser's clock may be wrong
      const found = parseEvents(await response.text());
      const pending = new Set(found.timers.map((timer) => timer.event.id));
      for (const row of element.querySelectorAll("[data-event]")) if (!pending.has(row.dataset.event)) row.parentNode.remove();
      if (!isPaused()) update(element, draw(found, now));
    } catch (error) {
      if (error.name !== "ApiError") throw error;
      if (!isPaused()) update(element, notice("warn", `The timers did not load: ${error.message}`));
    }
  }, POLL_MS, signal);
}

export function timerList(timers, now, hasStreams) {
  return h("div", { class: ["events", "timers", hasStreams && "with-streams"] },
    h("div", { class: "event-line event-headings", "aria-hidden": true },
      h("span", { class: "event-number" }, "name"),
      hasStreams && h("span", null, "stream"),
      h("span", { class: "event-type" }, "type"),
      h("span", { class: "event-data" }, "data"),
      h("span", { class: "event-time" }, "due")),
    h("ol", { "aria-label": "Timers" }, timers.map((timer) => timerRow(timer, now, hasStreams))));
}

function timerRow(timer, now, hasStreams) {
  const { stream, due, event, labels } = timer;
  const leftMs = Date.parse(due) - now;
  const body = h("div", { class: "event-body" });
  const ontoggle = ({ target }) => body.replaceChildren(...(target.open ? timerBody(timer, hasStreams) : []));
  return h("li", { class: "event" },
    // `update` keeps an equal row with its listener, so the row must show that the timer was replaced.
    h("details", { ontoggle, "data-event": event.id },
      h("summary", { class: "event-line" },
        h("span", { class: "event-number" }, name(timer.name)),
        hasStreams && h("span", { class: "event-stream" }, name(stream)),
        h("span", { class: "event-type" }, name(event.type)),
        dataCell(event, labels),
        h("time", { class: "event-time", datetime: due, title: time(due, { date: true }) },
          leftMs < 0 ? badge("warn", `Overdue by ${duration(-leftMs)}`) : `in ${duration(leftMs)}`)),
      body));
}

function timerBody({ stream, name: timerName, due, event, labels }, hasStreams) {
  const metadata = payloadOf(event, "metadata");
  return [
    h("div", { class: "stack" }, payloadView("Data", payloadOf(event, "data")), metadata && payloadView("Metadata", metadata)),
    h("div", null, eventFacts([
      ["Name", name(timerName)],
      hasStreams && ["Stream", sourceLink("stream", stream)],
      ["Due", h("span", { class: "mono" }, due)],
      ["Type", name(event.type)],
      labels?.length > 0 && ["Labels", labelLinks(labels)],
    ])),
  ];
}
