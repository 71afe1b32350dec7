/** The search by label. */
import { h } from "../../lib/dom.js";
import { go, href } from "../../lib/router.js";
import { button, card, copyButton, empty, field } from "../../lib/ui.js";
import { validSelection } from "../streams/events.js";
import { namesIn, namesText, textInput, timeInput } from "../streams/filters.js";
import { pythonFind } from "../streams/snippets.js";
import { appendPage } from "./parts.js";

export function renderLabels(content, params, signal) {
  const [labels, types] = ["label", "type"].map((key) => params.getAll(key).filter(Boolean));
  const selection = validSelection(params, content, href("/find", { label: labels }));
  if (!selection) return;
  const { since, until } = selection;
  const times = { since: timeInput(since), until: timeInput(until) };
  const inputs = {
    label: textInput({ value: namesText(labels), required: true, placeholder: "customer:7, correlation:8f2c" }),
    type: textInput({ value: namesText(types), placeholder: "All types" }),
  };
  const onsubmit = (event) => {
    event.preventDefault();
    go("/find", {
      label: namesIn(inputs.label.value),
      type: namesIn(inputs.type.value),
      since: times.since.chosen(),
      until: times.until.chosen(),
    });
  };
  content.append(h("form", { class: "toolbar event-search", role: "search", onsubmit },
    field("Labels", inputs.label),
    field("Types", inputs.type),
    field("From time", times.since.input),
    field("Until time", times.until.input),
    button("Search", null, { type: "submit", kind: "primary" }),
    h("p", { class: "hint" }, "Commas separate the names. Put a name that contains a comma in double quotes.")));
  if (!labels.length) {
    if (matchMedia("(pointer: fine)").matches) inputs.label.focus();
    return content.append(card(null, empty("Enter a label", "A label matches as a whole, and is case-sensitive.")));
  }

  const actions = copyButton("Copy as Python", () => pythonFind(labels, { types, since, until }));
  const nothing = empty("No matching events", "A search finds neither deleted nor erased events.");
  return appendPage(content, "/v1/events", { label: labels, type: types, since, until }, { actions, nothing }, signal);
}
