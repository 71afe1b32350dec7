/** The newest events of the whole store, or of the streams with a prefix. */
import { h } from "../../lib/dom.js";
import { go, href } from "../../lib/router.js";
import { button, empty } from "../../lib/ui.js";
import { denied, onlyGranted, validSelection } from "../streams/events.js";
import { filterForm } from "../streams/filters.js";
import { readablePrefix } from "../streams/grants.js";
import { appendPage } from "./parts.js";

export function renderNewest(content, params, signal) {
  const prefix = params.get("prefix") || null;
  const readable = readablePrefix(prefix ?? "");
  if (readable === null) return content.append(denied({}, "/events"));
  const selection = validSelection(params, content, href("/events"));
  if (!selection) return;
  const { types, since, until } = selection;
  const filters = { prefix, type: types, since, until };
  const actions = [
    button("Refresh", () => go("/events", filters)),
    h("a", { class: "button", href: href("/live", { prefix, type: types }) }, "Follow live"),
  ];
  const isFiltered = prefix || types.length || since || until;
  const nothing = isFiltered ? empty("No matching events", "Change the filters.") : empty("No events yet");
  content.append(filterForm(params, { hasPrefix: true }), ...onlyGranted(readable, prefix ?? ""));
  return appendPage(content, "/v1/log", { ...filters, prefix: readable }, { actions, nothing }, signal);
}
