/** The list of events: one line for each, which opens to show the whole event. */
import { h, name } from "../../lib/dom.js";
import { count, time } from "../../lib/format.js";
import { canChange } from "../../lib/session.js";
import { badge, button, copyButton, errorBox, loading, notice } from "../../lib/ui.js";
import { causesSection } from "./causes.js";
import { eraseEvent } from "./deletions.js";
import { labelLinks, sourceLink } from "./links.js";
import { payloadOf, payloadView, preview } from "./payload.js";
import { curl, pythonRead } from "./snippets.js";
import { Source } from "./source.js";

/** What a partition shows in place of a system stream's name to a user who may not read it. */
const HIDDEN_STREAM = "$hidden";
const LINE_LABELS = 2;

/**
 * The column headings and the `list` for rows.
 * @param {?Source} source Null for the events of many partitions.
 */
export function eventList(source) {
  const list = h("ol", { "aria-label": "Events" });
  const hasStreams = source?.kind !== "stream";
  const element = h("div", { class: ["events", hasStreams && "with-streams"] },
    h("div", { class: "event-line event-headings", "aria-hidden": true },
      h("span", { class: "event-number" }, source?.unit ?? "version"),
      hasStreams && h("span", null, "stream"),
      ["type", "data", "time"].map((label) => h("span", { class: `event-${label}` }, label))),
    list);
  return { element, list };
}

/**
 * An event's row.
 * @param {?Source} source
 * @param {object} options `load()` resolves to the whole event when the row opens, or to undefined if it is
 *   deleted. `isOpen` opens the row at once, and `onToggle(isOpen)` reports changes.
 */
export function eventRow(source, event, { load, isOpen = false, onToggle }) {
  const details = h("details", { open: isOpen }, summary(source, event));
  fillWhenOpened(details, source, load, onToggle);
  return h("li", { class: "event" }, details);
}

/** @returns {import("./removals.js").Shown} It does not keep the event's data. */
export function shownRow(element, { stream, version, timestamp, partition, erased }, number) {
  const erase = () => {
    if (!erased) eraseRow(element);
    erased = true;
  };
  return { element, stream, version, timestamp, partition, number, erase, remove: () => element.remove() };
}

/** Like `shownRow`, for a new row that keeps its event until that is erased. `options` are those of `eventRow`. */
export function keptRow(source, event, options) {
  const row = shownRow(eventRow(source, event, { ...options, load: () => event }), event, source?.numberOf(event) ?? event.version);
  const erase = (erased) => {
    event = erased;
    row.erase();
  };
  return { ...row, erase };
}

/** Closes an event's row, and removes its data and labels. */
function eraseRow(row) {
  if (row.contains(document.activeElement)) row.querySelector("summary").focus();
  row.querySelector("details").open = false;
  row.querySelector(".event-data").replaceWith(dataCell({ erased: true }));
}

/** A row that is not an event, such as one that stands for deleted events. */
export function noteRow(...children) {
  return h("li", { class: "event-note" }, children);
}

/** `Version 7`, or `Versions 1 to 7`. */
export function rangeText({ unit }, first, last) {
  const title = unit[0].toUpperCase() + unit.slice(1);
  return first === last ? `${title} ${count(first)}` : `${title}s ${count(first)} to ${count(last)}`;
}

function summary(source, event) {
  return h("summary", { class: "event-line" },
    h("span", { class: "event-number" }, count(source?.numberOf(event) ?? event.version)),
    source?.kind !== "stream" && h("span", { class: "event-stream" }, name(event.stream)),
    h("span", { class: "event-type" }, name(event.type)),
    dataCell(event, event.labels),
    h("time", { class: "event-time", datetime: event.timestamp }, time(event.timestamp, { ms: true })));
}

/** The first labels, and the beginning of the data. The keyboard reaches the labels in the open row. */
export function dataCell(event, labels = []) {
  return h("span", { class: "event-data" },
    labels.length > 0 && labelLinks(labels.slice(0, LINE_LABELS), { tabindex: -1 }),
    labels.length > LINE_LABELS && h("span", { class: "more-labels" }, `+${labels.length - LINE_LABELS}`),
    dataPreview(event));
}

/** Labelled values in a column: `[[label, value], ...]`. */
export function eventFacts(pairs) {
  return h("dl", { class: "event-facts" }, pairs.filter(Boolean).map(([label, value]) => [h("dt", null, label), h("dd", null, value)]));
}

function dataPreview(event) {
  if (event.stream === HIDDEN_STREAM) return badge("muted", "System event");
  return event.erased ? badge("muted", "Erased") : h("bdi", { class: "mono", dir: "ltr" }, preview(payloadOf(event, "data")));
}

/** Separate from `eventRow`, so that the listener does not keep the event in memory. */
function fillWhenOpened(details, source, load, onToggle) {
  const body = h("div", { class: "event-body" });
  let opened = null;
  const fill = async () => {
    const { signal } = opened;
    body.replaceChildren(loading());
    try {
      const event = await load();
      body.replaceChildren(...(event ? eventBody(source, event, signal) : [notice("muted", "This event has been deleted.")]));
    } catch (error) {
      body.replaceChildren(errorBox(error, fill));
    }
  };
  details.append(body);
  details.addEventListener("toggle", () => {
    onToggle?.(details.open);
    opened?.abort();
    opened = new AbortController();
    if (details.open) fill();
    else body.replaceChildren();
  });
}

function eventBody(source, event, closed) {
  if (event.stream === HIDDEN_STREAM) return [notice("muted", "Events of system streams need the role ops.")];
  const origin = source ?? new Source("stream", event.stream);
  const read = { from: origin.numberOf(event), limit: 1 };
  const [data, metadata] = [payloadOf(event, "data"), payloadOf(event, "metadata")];
  const facts = [
    ["Stream", place("stream", event.stream, "version", event.version)],
    event.tag && ["Tag", place("tag", event.tag, "number", event.tag_number)],
    ["Partition", place("partition", String(event.partition), "position", event.position)],
    ["Type", name(event.type)],
    event.labels && ["Labels", labelLinks(event.labels)],
    ["Time", h("span", { class: "mono" }, event.timestamp)],
    ["Id", h("span", { class: "mono" }, event.id)],
  ];
  return [
    h("div", { class: "stack" },
      data ? payloadView("Data", data) : notice("muted", "The data and metadata of this event are erased."),
      metadata && payloadView("Metadata", metadata)),
    h("div", { class: "stack" },
      eventFacts(facts),
      h("div", { class: "actions" },
        copyButton("Copy as curl", () => curl(origin.locate(read))),
        copyButton("Copy as Python", () => pythonRead(origin, read)),
        data && canChange("delete", event.stream) && button("Erase this event…", () => eraseEvent(event), { class: "destructive" }))),
    !event.stream.startsWith("$") && causesSection(event, closed),
  ].filter(Boolean);
}

/** Where an event is in a stream, tag or partition, as a link if the user may read there. */
function place(kind, id, unit, number) {
  return [sourceLink(kind, id, { from: number, open: number }), h("span", { class: "muted" }, `, ${unit} ${count(number)}`)];
}
