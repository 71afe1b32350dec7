/** What the URL selects from a stream, tag or partition, and the form that changes it. */
import { h } from "../../lib/dom.js";
import { time } from "../../lib/format.js";
import { current, go, href } from "../../lib/router.js";
import { button, field } from "../../lib/ui.js";

/**
 * @typedef {object} Selection
 * @property {number} [from]
 * @property {number} [to] Infinity for `to=end`.
 * @property {boolean} isOldestFirst
 * @property {string[]} types
 * @property {string} [since]
 * @property {string} [until]
 * @property {number[]} open The numbers of the rows that are open.
 */

/** @returns {Selection} Throws a RangeError that names an invalid parameter. */
export function selectionOf(params) {
  const parsed = (key, what, parse) => {
    if (!params.get(key)) return undefined;
    const value = parse(params.get(key));
    if (!value) throw new RangeError(`"${key}" in this address must be ${what}.`);
    return value;
  };
  const whole = (text) => /^\d{1,15}$/.test(text) && Number(text);
  const moment = (text) => /^\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)$/.test(text) && !Number.isNaN(Date.parse(text)) && text;
  const isOldestFirst = params.get("order") === "oldest";
  return {
    from: parsed("from", "a whole number from 1", whole),
    to: parsed("to", "a whole number from 1", (text) => (text === "end" && isOldestFirst ? Infinity : whole(text))),
    isOldestFirst,
    types: params.getAll("type").filter(Boolean),
    since: parsed("since", "a time such as 2026-01-31T12:00:00Z", moment),
    until: parsed("until", "a time such as 2026-01-31T12:00:00Z", moment),
    open: params.getAll("open").map(Number),
  };
}

/**
 * The filter form. A live view has no order, times or starting point.
 * @param {object} options `unit` names the numbers, if the events have common ones. `hasPrefix` adds a field for a
 *   prefix of stream names.
 */
export function filterForm(params, { unit, isLive, hasPrefix }) {
  const { types, since, until, from, isOldestFirst } = selectionOf(params);
  const times = { since: timeInput(since), until: timeInput(until) };
  const inputs = {
    prefix: textInput({ value: params.get("prefix") }),
    type: textInput({ value: namesText(types), placeholder: "Comma-separated" }),
    since: times.since.input,
    until: times.until.input,
    from: h("input", { type: "number", min: 1, max: 10 ** 15 - 1, value: from }),
    order: h("select", { value: isOldestFirst ? "oldest" : "", onchange: () => form.requestSubmit() },
      h("option", { value: "" }, "Newest first"),
      h("option", { value: "oldest" }, "Oldest first")),
  };
  const shown = Object.fromEntries(Object.entries(inputs).map(([key, input]) => [key, input.value]));
  const kept = { id: params.get("id"), live: params.get("live") };

  const onsubmit = (event) => {
    event.preventDefault();
    const isChanged = (key) => inputs[key].value !== shown[key];
    // Other filters start from the first page again.
    const keepsPlace = isChanged("from") || !Object.keys(inputs).some(isChanged);
    go(current().path, {
      ...kept,
      prefix: inputs.prefix.value || null,
      type: isChanged("type") ? namesIn(inputs.type.value) : types,
      since: times.since.chosen(),
      until: times.until.chosen(),
      order: inputs.order.value || null,
      from: (keepsPlace && inputs.from.valueAsNumber) || null,
    });
  };
  const form = h("form", { class: "toolbar filters", "aria-label": "Filters", onsubmit },
    hasPrefix && field("Stream prefix", inputs.prefix),
    field("Types", inputs.type),
    !isLive && [field("From time", inputs.since), field("Until time", inputs.until)],
    !isLive && unit && [field(`Go to ${unit}`, inputs.from), field("Order", inputs.order)],
    h("div", { class: "actions" },
      button("Apply", null, { type: "submit" }),
      (types.length > 0 || since || until) &&
        h("a", { class: "button quiet", href: href(current().path, { ...kept, prefix: params.get("prefix") }) }, "Clear")));
  return form;
}

/** An `input` for a time in the browser's zone. `chosen()` returns the time for the URL, or null. */
export function timeInput(initial) {
  const value = initial && time(initial, { date: true }).replace(" ", "T");
  const input = h("input", { type: "datetime-local", step: 1, max: "9999-12-31T00:00", value });
  const shown = input.value;
  // An unchanged time keeps the fraction of a second that the field does not show.
  const chosen = () => (input.value === shown ? initial : input.value && new Date(input.value).toISOString()) || null;
  return { input, chosen };
}

/** A field for a user's name for something, which the browser must not correct. */
export function textInput(attrs) {
  return h("input", { autocomplete: "off", autocapitalize: "off", spellcheck: "false", dir: "auto", ...attrs });
}

/** Commas separate types and labels. One that has a comma, a quote or outer white space is written as a JSON string. */
export function namesText(names) {
  return names.map((name) => (/[,"\p{Cc}]|^\s|\s$/u.test(name) ? JSON.stringify(name) : name)).join(", ");
}

/** The reverse of `namesText`. */
export function namesIn(text) {
  const words = text.match(/"(?:[^"\\]|\\.)*"(?=\s*(?:,|$))|[^,\s][^,]*/g) ?? [];
  return words.map((word) => {
    try {
      return word.startsWith('"') ? JSON.parse(word) : word.trim();
    } catch {
      return word.trim();
    }
  });
}
