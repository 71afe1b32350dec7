/**
 * The search by event id. The first request asks an index, which does not have every id. Further requests scan
 * the store, so the view says that there is no such event only when the scan has ended.
 */
import { h } from "../../lib/dom.js";
import { plural } from "../../lib/format.js";
import { go } from "../../lib/router.js";
import { isDatabase } from "../../lib/session.js";
import { button, card, empty, errorBox, field, loading } from "../../lib/ui.js";
import { UUID } from "../streams/append.js";
import { textInput } from "../streams/filters.js";
import { canReadAll } from "../streams/grants.js";
import { getEvents, listOf } from "./parts.js";

export function renderId(content, params, signal) {
  const id = params.get("id")?.trim() ?? "";
  const input = textInput({ value: id, required: true, class: "mono", dir: "ltr", placeholder: "A UUID" });
  const onsubmit = (event) => {
    event.preventDefault();
    go("/id", { id: input.value.trim() });
  };
  const result = h("div", { class: "stack" });
  content.append(
    h("form", { class: "toolbar event-search", role: "search", onsubmit },
      field("Event id", input),
      button("Search", null, { type: "submit", kind: "primary" })),
    result);
  if (UUID.test(id)) return search(result, id, signal);
  if (id) result.append(errorBox({ message: "An event id is a UUID, such as 0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c." }));
  else result.append(card(null, empty("Enter an event id", "The search covers all streams that you can read.")));
  if (matchMedia("(pointer: fine)").matches) input.focus();
}

function search(result, id, signal) {
  const progress = h("progress", { max: 1, "aria-label": "Share of the store searched" });
  const [state, percent, failure] = [h("p", { role: "status" }), h("span", { class: "muted" }), h("div")];
  const toggle = button("Stop", () => void (running ? stop() : run()));
  const scanning = card({ title: "Scanning the store", actions: toggle },
    h("div", { class: "stack" }, state, h("div", { class: "scan-progress" }, progress, percent), failure));
  let [from, running] = [null, null];

  function stop() {
    running.abort();
    running = null;
    toggle.textContent = "Continue";
    state.textContent = "The search is not complete, so the event may still exist.";
  }

  async function run() {
    running = new AbortController();
    const wanted = AbortSignal.any([signal, running.signal]);
    toggle.textContent = "Stop";
    state.textContent = "The index has only the first event of each append. The scan finds any other.";
    failure.replaceChildren();
    if (!from) result.replaceChildren(card(null, loading()));
    try {
      for (;;) {
        const found = await getEvents(`/v1/ids/${id}/events`, { from }, wanted);
        wanted.throwIfAborted();
        if (!found.next_from) return result.replaceChildren(outcome(found.events, signal));
        from = found.next_from;
        progress.value = found.progress;
        percent.textContent = `${Math.floor(100 * found.progress)} %`;
        if (!scanning.isConnected) result.replaceChildren(scanning);
      }
    } catch (error) {
      if (wanted.aborted) return;
      if (error.name !== "ApiError") throw error;
      stop();
      if (from) failure.append(errorBox(error));
      else result.replaceChildren(errorBox(error, run));
    }
  }
  return run();
}

function outcome(events, signal) {
  if (events.length) return card(`Found ${plural(events.length, "event")}`, listOf(events, signal, { isOpen: true }));
  const title = canReadAll("") ? "No event has this id" : "No event that you can read has this id";
  return card(null, empty(title, `All partitions were searched. The search omits deleted events${isDatabase() ? "" : ", $cluster and $audit"}.`));
}
