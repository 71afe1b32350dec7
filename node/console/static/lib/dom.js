/** Builds elements. Strings always become text nodes, so no value is ever parsed as markup. */

const SVG = "http://www.w3.org/2000/svg";

/** Characters that are invisible or reorder their neighbours. Joiners stay, because emoji need them. */
const HIDDEN = /[\p{Cc}\p{Cs}\p{Zl}\p{Zp}\p{Bidi_Control}\u00ad\u200b\u2060-\u2064\ufeff]/gu;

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
  return build(document.createElement(tag), attrs, children);
}

/** An SVG element; see `h`. */
export function svg(tag, attrs, ...children) {
  return build(document.createElementNS(SVG, tag), attrs, children);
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
export function nodes(children) {
  return children
    .flat(Infinity)
    .filter((child) => child != null && typeof child !== "boolean")
    .map((child) => (child instanceof Node ? child : document.createTextNode(child)));
}

function build(element, attrs, children) {
  for (const child of nodes(children)) element.append(child); // first: a select's value needs its options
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
