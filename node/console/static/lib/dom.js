/** Builds elements. Strings always become text nodes, so no value is ever parsed as markup. */

const SVG = "http://www.w3.org/2000/svg";

/** Characters that are invisible or reorder their neighbours. Joiners stay, because emoji need them. */
const HIDDEN = /[\p{Cc}\p{Cs}\p{Zl}\p{Zp}\p{Bidi_Control}\u00ad\u200b\u2060-\u2064\ufeff]/gu;

/** The blocks of the scripts that are written from right to left. */
const RIGHT_TO_LEFT = /[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\u{10800}-\u{10fff}\u{1e800}-\u{1efff}]/u;
/** What separates one value from the next: a quote that is not escaped or inside a word, a line break, or ` · `. */
const SEPARATOR = /((?<!\p{L}|(?<!\\)\\)["']|(?<!(?<!\\)\\)["'](?!\p{L})|[“”\n]| · )/u;

/** The state of a form control. The attribute of the same name would only set its default. */
const PROPERTIES = new Set(["value", "checked", "selected"]);

/**
 * An HTML element.
 * @param {string} tag
 * @param {?Object} attrs Attributes, listeners (`onclick`), and `style` as an object. Null and false are
 *   skipped, except that `aria-*` is set to "false". `class` may be an array.
 * @param {...*} children Nodes, text, or arrays of them. Null and booleans are skipped.
 */
export function h(tag, attrs, ...children) {
  return build(document.createElement(tag), attrs, nodes(children));
}

/** An SVG element; see `h`. */
export function svg(tag, attrs, ...children) {
  return build(document.createElementNS(SVG, tag), attrs, nodes(children, (text) => document.createTextNode(text)));
}

/** A user's name for something, isolated from the direction of the surrounding text. */
export function name(text) {
  return h("bdi", { class: "name" }, visible(text));
}

/** The text with its hidden characters written as escapes, such as `\u202e`. */
export function visible(text) {
  return String(text).replace(HIDDEN, (found) => `\\u${found.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

/** Children, as `h` accepts them, as a flat list of nodes. */
export function nodes(children, nodeOf = isolated) {
  return children
    .flat(Infinity)
    .filter((child) => child != null && typeof child !== "boolean")
    .map((child) => (child instanceof Node ? child : nodeOf(String(child))));
}

/**
 * A node for text. A browser reverses adjacent right-to-left values together with the punctuation between them,
 * so a key and its value would swap places. Each such value therefore gets its own direction.
 */
function isolated(text) {
  if (!RIGHT_TO_LEFT.test(text)) return document.createTextNode(text);
  const span = document.createElement("span");
  for (const part of text.split(SEPARATOR)) {
    const parent = RIGHT_TO_LEFT.test(part) ? span.appendChild(document.createElement("bdi")) : span;
    parent.append(part);
  }
  return span;
}

function build(element, attrs, children) {
  for (const child of children) element.append(child); // first: a select's value needs its options
  for (const [key, value] of Object.entries(attrs ?? {})) {
    if (value != null) assign(element, key, value);
  }
  return element;
}

function assign(element, key, value) {
  if (key.startsWith("aria-")) element.setAttribute(key, value);
  else if (value === false) return;
  else if (key.startsWith("on")) element.addEventListener(key.slice(2), value);
  else if (key === "class") element.setAttribute(key, [value].flat().filter(Boolean).join(" "));
  else if (key === "style") setStyle(element.style, value);
  else if (PROPERTIES.has(key) && key in element) element[key] = value;
  else element.setAttribute(key, value === true ? "" : value);
}

/** The Content-Security-Policy forbids the `style` attribute, but allows the CSS object model. */
function setStyle(style, values) {
  for (const [key, value] of Object.entries(values)) {
    if (key.includes("-")) style.setProperty(key, value);
    else style[key] = value;
  }
}
