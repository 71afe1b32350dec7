/** A group's parked events (dead letters), a page at a time, grouped by error. */

import { h, name, visible } from "../../lib/dom.js";
import { count, plural, time } from "../../lib/format.js";
import { go } from "../../lib/router.js";
import { button, card, empty, loading, table, update } from "../../lib/ui.js";
import { errorText, pager, streamLink } from "./parts.js";
import { getGroup } from "./sampling.js";

const PAGE_SIZE = 100;
const ROWS_COLLAPSED = 5;
/** A failed replay changes an event's error, but no count. */
const STALE_MS = 10_000;
const HINT = "Events on which the handler failed, and the later events of their streams. They wait for a replay or a discard.";
/** Why the handler has not had an event. Symbols, because the other reasons are the texts of errors. */
const NEXT = Symbol("Next in its stream, and not tried yet");
const MAYBE_NEXT = Symbol("Not tried yet. Its stream may have earlier events on a previous page");
const BEHIND = Symbol("Behind an earlier parked event of the same stream");

/**
 * @param {?string} after Where the page starts.
 * @param {function()} refresh Makes the group's page call `load`.
 * @returns {{element: HTMLElement, load: function(Object, string): Promise<number>}} `load` gets the group's
 *   state and a consistency, and returns how many reads of each partition it has caused.
 */
export function parkedEvents(id, after, controls, refresh, signal) {
  const body = h("div", null, loading());
  const expanded = new Set();
  let shown = { key: null, time: 0 };

  function draw() {
    const { start, events, next_after: next } = shown;
    update(body,
      events.length ? eventTable(byReason(events, start), controls, expanded, draw) : empty("No parked events on this page"),
      (start || next) && h("p", { class: "hint group-pager" }, `The counts cover the ${plural(events.length, "event")} on this page.`),
      pager(start, next, turn));
  }

  function turn(next) {
    after = next;
    go("/group", { id, after }, { replace: true });
    refresh();
  }

  async function load(group, consistency) {
    const key = JSON.stringify([after, group.partitions.map((one) => one.parked)]);
    if (!group.parked) {
      shown = { key, time: 0 };
      update(body, empty("No parked events"));
      return 0;
    }
    if (key === shown.key && performance.now() - shown.time < STALE_MS) return 0;
    const start = after;
    const found = await getGroup(id, "/parked", { after: start, limit: PAGE_SIZE, consistency }, signal);
    shown = { key, time: performance.now(), start, ...found };
    draw();
    return 2 + Math.ceil(found.events.length / group.partitions.length);
  }

  return { element: card({ title: "Parked events", hint: HINT }, body), load };
}

/**
 * A page's events as `[reason, events]`: the most frequent reason first, and `BEHIND` last.
 * @param {?string} start The partition and position after which the page starts.
 */
function byReason(events, start) {
  const firsts = new Map(events.toReversed().map((event) => [event.stream, event]));
  const groups = Map.groupBy(events, (event) => {
    if (event.attempts) return event.error;
    if (firsts.get(event.stream) !== event) return BEHIND;
    return start?.startsWith(`${event.partition}:`) ? MAYBE_NEXT : NEXT;
  });
  return [...groups].sort(([a, ofA], [b, ofB]) => (a === BEHIND) - (b === BEHIND) || ofB.length - ofA.length);
}

/** One table, so that the columns of all reasons line up. `expanded` has the reasons whose events are all shown. */
function eventTable(groups, controls, expanded, redraw) {
  const columns = ["Event", { label: "Type", class: "group-wide" }, "Parked at", { label: "Attempts", numeric: true, class: "group-wide" }];
  if (controls.isAllowed) columns.push({ label: h("span", { class: "visually-hidden" }, "Actions"), class: "numeric" });
  const replay = ({ stream }) =>
    button("Replay…", () => controls.replay(stream), { "aria-label": `Replay stream ${visible(stream)}` });
  const discard = (event) =>
    button("Discard…", () => controls.discard(event), { "aria-label": `Discard ${visible(event.stream)} #${event.version}` });
  const row = (reason, event) => [
    streamLink(event.stream, event.version),
    name(event.type),
    h("time", { datetime: event.time }, time(event.time)),
    count(event.attempts),
    controls.isAllowed && reason !== BEHIND && [replay(event), " ", discard(event)],
  ].slice(0, columns.length);
  const heading = (reason, { length }) => {
    const toggle = () => {
      if (!expanded.delete(reason)) expanded.add(reason);
      redraw();
    };
    return h("tr", { class: "group-cause" }, h("th", { colspan: columns.length }, h("div", null,
      h("strong", null, plural(length, "event")),
      typeof reason === "symbol" ? h("span", null, reason.description) : errorText(reason),
      length > ROWS_COLLAPSED && button(expanded.has(reason) ? "Show fewer" : "Show all", toggle))));
  };
  return table(columns, groups.flatMap(([reason, events]) => [
    heading(reason, events),
    ...events.slice(0, expanded.has(reason) ? undefined : ROWS_COLLAPSED).map((event) => row(reason, event)),
  ]));
}
