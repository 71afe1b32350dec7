/** A group's parked events (dead letters), a page at a time. */

import { h, name, visible } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { go } from "../../lib/router.js";
import { button, card, empty, loading, table, update } from "../../lib/ui.js";
import { errorText, pager, streamLink } from "./parts.js";
import { getGroup } from "./sampling.js";

const PAGE_SIZE = 20;
/** A failed replay changes an event's error, but no count. */
const STALE_MS = 10_000;
const HINT = "Events on which the handler failed, and the later events of their streams. They wait for a replay.";

/**
 * @param {?string} after Where the page starts.
 * @param {function()} refresh Makes the group's page call `load`.
 * @returns {{element: HTMLElement, load: function(Object, string): Promise<number>}} `load` gets the group's
 *   state and a consistency, and returns how many reads of each partition it has caused.
 */
export function parkedEvents(id, after, controls, refresh, signal) {
  const body = h("div", null, loading());
  let shown = { key: null, time: 0 };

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
    shown = { key, time: performance.now() };
    update(body,
      found.events.length ? eventTable(found.events, controls) : empty("No parked events on this page"),
      pager(start, found.next_after, turn));
    return 3;
  }

  return { element: card({ title: "Parked events", hint: HINT }, body), load };
}

function eventTable(events, controls) {
  const columns = [
    "Event",
    { label: "Type", class: "group-wide" },
    { label: "Attempts", numeric: true, class: "group-wide" },
    { label: "Error", class: "group-error-cell" },
  ];
  if (controls.isAllowed) columns.push({ label: h("span", { class: "visually-hidden" }, "Actions"), class: "numeric" });
  const replay = ({ stream }) =>
    button("Replay…", () => controls.replay(stream), { "aria-label": `Replay stream ${visible(stream)}` });
  return table(columns, events.map((event) => [
    streamLink(event.stream, event.version),
    name(event.type),
    count(event.attempts),
    event.attempts ? errorText(event.error) : h("span", { class: "muted" }, "Waits for an earlier event of its stream"),
    controls.isAllowed && event.attempts > 0 && replay(event),
  ].slice(0, columns.length)));
}
