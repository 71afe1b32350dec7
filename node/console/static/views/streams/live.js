/** The live list: new events at the top, a bounded number of rows, and a button that pauses. */
import { h } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { current, go, href } from "../../lib/router.js";
import { badge, button, card, copyButton, empty, errorBox, update } from "../../lib/ui.js";
import { LIVE_ROWS, prefixFollower, sourceFollower } from "./follow.js";
import { noticeFollower, recheckRows } from "./removals.js";
import { eventList, eventRow, noteRow, rangeText, shownRow } from "./rows.js";
import { curl, pythonSubscribe } from "./snippets.js";
import { Source } from "./source.js";

const STATES = {
  connecting: ["muted", "Connecting"],
  live: ["ok", "Live"],
  deleted: ["warn", "Deleted"],
  reconnecting: ["warn", "Reconnecting"],
  paused: ["info", "Paused"],
  failed: ["bad", "Stopped"],
};

/**
 * A card that follows a source, or without one, all streams with the prefix.
 * @param {?Source} source
 * @returns {{element: Element, newest: function(): (number|undefined)}} `newest` gives the number of the source's
 *   newest row, unless a filter may hide later events.
 */
export function liveCard(source, prefix, types, signal) {
  const selection = { ...(source && { [source.kind]: source.id }), ...(prefix && { prefix }), type: types };
  const { element, list } = eventList(source);
  const status = h("span", { role: "status", "aria-label": "Live view" });
  const failure = h("div");
  const waiting = empty("Waiting for events", "New events appear here as they commit.");
  const dropped = h("p", { class: "hint events-footer", hidden: true },
    `Older rows were dropped: this view keeps the newest ${count(LIVE_ROWS)}.`);
  let shownState;
  let running = null;

  const byElement = new WeakMap();
  const insert = (row) => {
    // The partitions of a prefix arrive one after the other.
    const newer = !source && byElement.has(row) && [...list.children].findLast((other) => isNewer(byElement.get(other), byElement.get(row)));
    list.insertBefore(row, newer ? newer.nextSibling : list.firstChild);
    waiting.hidden = true;
    while (list.children.length > LIVE_ROWS) {
      list.lastChild.remove();
      dropped.hidden = false;
    }
  };
  // Opening a row pauses, so that the row stays in place while the user reads it.
  const onToggle = (isOpen) => isOpen && running && toggle();
  const shown = () => [...list.children].flatMap((element) => byElement.get(element) ?? []);
  const notices = source ? null : noticeFollower(prefix, shown, signal);
  if (source) recheckRows(source, types, shown, signal);

  const sink = {
    add(events) {
      for (const event of events) {
        const element = eventRow(source, event, { load: loader(source, event, signal), onToggle });
        byElement.set(element, shownRow(element, event, source?.numberOf(event)));
        insert(element);
        notices?.check(byElement.get(element));
      }
    },
    passed: notices?.start,
    deleted: (number) => insert(noteRow(`${plural(number, "deleted event")} passed over.`)),
    skipped: (first, last) => insert(skippedRow(source, types, first, last)),
    state(state, error) {
      if (state === shownState) return;
      shownState = state;
      update(status, badge(...STATES[state]));
      if (state !== "failed") return;
      running = null;
      pause.hidden = waiting.hidden = true;
      failure.append(errorBox(error, () => go(current().path, current().params)));
    },
  };
  const follow = source ? sourceFollower(source, types, sink) : prefixFollower(selection, sink);

  function toggle() {
    running?.abort();
    running = running ? null : new AbortController();
    pause.textContent = running ? "Pause" : "Resume";
    sink.state(running ? "connecting" : "paused");
    if (running) follow(AbortSignal.any([signal, running.signal]));
  }
  const pause = button("Pause", toggle);
  toggle();

  const actions = [
    status,
    pause,
    copyButton("Copy as curl", () => curl({ path: "/v1/subscribe", query: { ...selection, from: "end" } })),
    copyButton("Copy as Python", () => pythonSubscribe(selection)),
  ];
  return {
    element: card({ title: "Live events", actions }, failure, element, waiting, dropped),
    newest: () => (types.length ? undefined : shown()[0]?.number),
  };
}

/** The order of GET /v1/log, in which a cause is older than its effects. A partition delivers its own events in order. */
function isNewer(one, other) {
  return one && (one.timestamp === other.timestamp ? one.partition > other.partition : one.timestamp > other.timestamp);
}

/** Reads an event again when its row opens. Rows therefore hold only the beginning of its data. */
function loader(source, event, signal) {
  const origin = source ?? new Source("stream", event.stream);
  const number = origin.numberOf(event);
  return () => origin.event(number, signal).catch((error) => {
    if (error.status !== 404 && error.status !== 410) throw error;
  });
}

function skippedRow(source, types, first, last) {
  const reason = "Too many events arrived to show them all.";
  if (!source) return noteRow(`${reason} Some were skipped here. A longer prefix or a type selects fewer.`);
  const params = { id: source.id, prefix: source.prefix || null, type: types, from: last };
  return noteRow(`${reason} Skipped: `, h("a", { href: href(`/${source.kind}`, params) }, rangeText(source, first, last)));
}
