/** Shows an event's data or metadata: JSON with its stored digits, escapes and keys, or bytes as a hex dump. */
import { h, nodes, visible } from "../../lib/dom.js";
import { bytes } from "../../lib/format.js";
import { button, copyButton } from "../../lib/ui.js";
import { formatted } from "./json.js";

/** The most characters that one step adds to the page. An event can have many megabytes. */
const STEP_CHARACTERS = 12_000;
const PIECE_CHARACTERS = 2000;
const PREVIEW_CHARACTERS = 160;
const HEX_COLUMNS = 16;

/**
 * @typedef {object} Payload
 * @property {string} text JSON text, or base64.
 * @property {boolean} isBinary
 */

/** @returns {?Payload} The event's "data" or "metadata"; null if it has none. */
export function payloadOf(event, key) {
  if (event.erased || (key === "metadata" && event.metadata === "null")) return null;
  const isBinary = event[key === "data" ? "encoding" : "metadata_encoding"] === "base64";
  return { text: isBinary ? JSON.parse(event[key]) : event[key], isBinary };
}

/** The beginning of a payload, on one line. */
export function preview({ text, isBinary }) {
  if (!isBinary) return visible(text.slice(0, PREVIEW_CHARACTERS).replace(/[\t\r\n]\s*/g, " "));
  return `${bytes(sizeOf({ text, isBinary }))} binary  ${hex(atob(text.slice(0, 32)))}`;
}

/** A titled section with the payload, and buttons to copy it and to change its layout. */
export function payloadView(title, payload) {
  const { text, isBinary } = payload;
  const body = h("div");
  const show = (pieces) => body.replaceChildren(...stepwise(title, pieces, isBinary));
  const asStored = button("As stored", () => {
    const isPressed = asStored.ariaPressed !== "true";
    asStored.ariaPressed = String(isPressed);
    show(isPressed ? [["layout", text]] : formatted(text));
  }, { "aria-pressed": false });
  show(isBinary ? hexDump(atob(text)) : formatted(text));
  return h("section", { class: "payload", "aria-label": title },
    h("header", null,
      h("h3", null, title, " ", h("span", { class: "hint" }, `${isBinary ? "binary" : "JSON"}, ${bytes(sizeOf(payload))}`)),
      !isBinary && asStored,
      copyButton(isBinary ? "Copy as base64" : "Copy", () => text)),
    body);
}

function sizeOf({ text, isBinary }) {
  return isBinary ? Math.floor((text.replace(/=+$/, "").length * 3) / 4) : new TextEncoder().encode(text).length;
}

/** A `pre` with the first step of the pieces, and a button that adds the next step. */
function stepwise(title, pieces, isBinary) {
  const remaining = shortened(pieces);
  const pre = h("pre", { class: isBinary && "hex", tabindex: 0, dir: "ltr" });
  let next = remaining.next();
  const step = () => {
    for (let shown = 0; !next.done && shown < STEP_CHARACTERS; next = remaining.next()) {
      const [kind, text] = next.value;
      const safe = text.replace(/[^\t\r\n]+/g, visible);
      pre.append(...nodes([kind === "layout" ? safe : h("span", { class: `json-${kind}` }, safe)]));
      shown += text.length;
    }
    more.hidden = next.done;
  };
  const more = button(`Show more ${title.toLowerCase()}`, step);
  step();
  return [pre, more];
}

/** The pieces, with long ones split between characters. */
function* shortened(pieces) {
  const piece = new RegExp(`.{1,${PIECE_CHARACTERS}}`, "gsu");
  for (const [kind, text] of pieces) {
    for (const [part] of text.matchAll(piece)) yield [kind, part];
  }
}

/** @param {string} raw One character for each byte, as `atob` returns it. */
function* hexDump(raw) {
  for (let at = 0; at < raw.length; at += HEX_COLUMNS) {
    const line = raw.slice(at, at + HEX_COLUMNS);
    yield ["offset", at.toString(16).padStart(8, "0")];
    yield ["layout", `  ${hex(line).padEnd(3 * HEX_COLUMNS)} ${line.replace(/[^ -~]/g, ".")}\n`];
  }
}

function hex(raw) {
  return Array.from(raw, (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");
}
