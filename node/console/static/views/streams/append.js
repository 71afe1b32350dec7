/** The dialog that appends one event. The event has its id before it is sent, so a retry cannot store it twice. */
import { request } from "../../lib/api.js";
import { h, name } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { current, go } from "../../lib/router.js";
import { can } from "../../lib/session.js";
import { button, copyButton, dialog, errorBox, field, notice, toast } from "../../lib/ui.js";
import { namesIn } from "./filters.js";
import { curl, pythonAppend } from "./snippets.js";

/**
 * @typedef {object} Draft
 * @property {string} stream
 * @property {string} type
 * @property {string} data JSON text, or base64 if `isBinary`.
 * @property {boolean} isBinary
 * @property {string} metadata JSON text, or "" for none.
 * @property {string[]} labels
 * @property {string} id
 * @property {string|number} expected
 */

export const UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;
const BASE64 = /^[A-Za-z0-9+/]*={0,2}$/;

/** Open the dialog, with `stream` as the initial name. */
export function openAppend(stream) {
  const text = (tag, attrs) => h(tag, { autocomplete: "off", autocapitalize: "off", spellcheck: "false", ...attrs });
  const inputs = {
    stream: text("input", { value: stream, dir: "auto" }),
    type: text("input", { value: "TestEvent", dir: "auto" }),
    data: text("textarea", { rows: 6, value: "{}" }),
    isBinary: h("input", { type: "checkbox" }),
    metadata: text("textarea", { rows: 2 }),
    labels: text("input", { dir: "auto" }),
    expected: text("input", { value: "any" }),
    id: text("input", { value: newUuid(), class: "mono" }),
  };
  const outcome = h("div");

  /** The draft, or null after showing what is wrong with it. */
  const checked = () => {
    const draft = draftOf(inputs);
    const [key, message] = problemOf(draft) ?? [];
    for (const [one, input] of Object.entries(inputs)) input.ariaInvalid = one === key ? "true" : null;
    outcome.replaceChildren(key ? errorBox({ message }) : "");
    inputs[key]?.focus();
    return key ? null : draft;
  };
  const submit = async (event) => {
    event.preventDefault();
    const draft = checked();
    if (!draft) return;
    try {
      const { path, ...options } = requestOf(draft);
      const response = await request("POST", path, options);
      const version = count((await response.json()).last_version);
      toast([response.status === 201 ? "Appended" : "Already stored as", ` version ${version} of `, name(draft.stream)]);
      if (element.open) showResult(draft.stream);
      element.close();
    } catch (error) {
      if (error.name !== "ApiError") throw error;
      if (!element.open) return toast(error.message, "bad");
      outcome.replaceChildren(errorBox(error));
      if (error.details.definite === false) {
        outcome.append(notice("info", "It is safe to press Append again: an event with this id is stored only once."));
      }
    }
  };
  const copying = (label, snippet) => {
    const copy = copyButton(label, () => snippet(draftOf(inputs)));
    copy.addEventListener("click", (event) => checked() || event.stopImmediatePropagation(), { capture: true });
    return copy;
  };

  const element = dialog("Append an event",
    h("form", { class: "stack append", onsubmit: (event) => event.preventDefault() },
      h("div", { class: "pair" }, field("Stream", inputs.stream), field("Type", inputs.type)),
      field("Data", inputs.data),
      field("The data is binary, written in base64", inputs.isBinary),
      field("Metadata", inputs.metadata, "JSON, or empty for none."),
      field("Labels", inputs.labels, "Comma-separated, or empty for none."),
      h("div", { class: "pair" },
        field("Expected version", inputs.expected, "any, no_stream, exists, or a version."),
        field("Event id", inputs.id, "A retry with the same id stores nothing new.")),
      outcome,
      h("div", { class: "actions end" },
        copying("Copy as curl", (draft) => curl(requestOf(draft))),
        copying("Copy as Python", pythonAppend),
        button("Append", submit, { kind: "primary", type: "submit" }))));
  element.classList.add("wide");
}

/** Show the stream's newest events, unless a live view is about to show the new one. */
function showResult(stream) {
  if (can("read", stream) && !current().params.has("live")) go("/stream", { id: stream });
}

/** @returns {Draft} */
function draftOf(inputs) {
  const isBinary = inputs.isBinary.checked;
  const expected = inputs.expected.value.trim() || "any";
  const metadata = inputs.metadata.value.trim();
  return {
    stream: inputs.stream.value,
    type: inputs.type.value,
    data: isBinary ? inputs.data.value.replace(/\s/g, "") : inputs.data.value.trim(),
    isBinary,
    metadata: metadata === "null" ? "" : metadata,
    labels: namesIn(inputs.labels.value),
    id: inputs.id.value.trim(),
    expected: /^\d{1,15}$/.test(expected) ? Number(expected) : expected,
  };
}

/** The first invalid field of a draft and what to do about it, or undefined. The node checks the names and the grants. */
function problemOf({ stream, type, data, isBinary, metadata, id, expected }) {
  if (!stream) return ["stream", "Enter the name of a stream. It does not have to exist yet."];
  if (!type) return ["type", "Enter an event type, such as OrderPlaced."];
  if (isBinary && (!BASE64.test(data) || data.length % 4)) return ["data", "The data is not valid base64, such as AAEC/w==."];
  for (const [key, text] of Object.entries({ data: isBinary ? "null" : data, metadata: metadata || "null" })) {
    try {
      JSON.parse(text);
    } catch (error) {
      return [key, `The ${key} is not valid JSON: ${error.message}`];
    }
  }
  if (typeof expected === "string" && !["any", "no_stream", "exists"].includes(expected)) {
    return ["expected", "The expected version must be any, no_stream, exists, or a whole number."];
  }
  if (!UUID.test(id)) return ["id", `The event id must be a UUID, such as ${newUuid()}.`];
}

/** The request for a valid draft. The JSON text goes into the body as typed, so no digit or key changes. */
function requestOf({ stream, type, data, isBinary, metadata, labels, id, expected }) {
  const members = [
    `"id":"${id}"`,
    `"type":${JSON.stringify(type)}`,
    isBinary ? `"encoding":"base64","data":"${data}"` : `"data":${data}`,
    ...(metadata ? [`"metadata":${metadata}`] : []),
  ];
  const labelled = labels.length ? `"labels":${JSON.stringify(labels)},` : "";
  const body = `{"expected_version":${JSON.stringify(expected)},${labelled}"events":[{${members.join(",")}}]}`;
  return { path: "/v1/streams/-/events", query: { id: stream }, body };
}

/** A random UUID. `crypto.randomUUID` does not exist on plain HTTP, except on localhost. */
function newUuid() {
  const raw = crypto.getRandomValues(new Uint8Array(16));
  raw[6] = (raw[6] & 0x0f) | 0x40;
  raw[8] = (raw[8] & 0x3f) | 0x80;
  const digits = Array.from(raw, (byte) => byte.toString(16).padStart(2, "0")).join("");
  return digits.replace(/(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
}
