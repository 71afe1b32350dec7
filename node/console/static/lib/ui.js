/** The components that all views share. `style.css` has their appearance. */

import { onConnection } from "./connection.js";
import { h, name as userText, nodes, svg } from "./dom.js";
import { isDatabase, nodeColor, onceAvailable } from "./session.js";

const TOAST_MS = 4000;
const PRESSED_MS = 50;

/** Outlines in a 16 by 16 box. Each state has its own shape, so colour is never the only signal. */
const ICONS = {
  ok: "M8 1.75a6.25 6.25 0 1 0 0 12.5 6.25 6.25 0 0 0 0-12.5M5.4 8.2l1.8 1.8 3.4-3.8",
  warn: "M8 2 1.5 13.5h13zM8 6.5v3M8 11.5v.01",
  bad: "M2.25 2.25h11.5v11.5H2.25zM5.75 5.75l4.5 4.5M10.25 5.75l-4.5 4.5",
  info: "M8 1.75a6.25 6.25 0 1 0 0 12.5 6.25 6.25 0 0 0 0-12.5M8 7.5V11M8 5v.01",
  muted: "M4 8h8",
  sun: "M8 5.25a2.75 2.75 0 1 0 0 5.5 2.75 2.75 0 0 0 0-5.5M8 1v1.5M8 13.5V15M1 8h1.5M13.5 8H15M3 3l1 1M12 12l1 1M3 13l1-1M12 4l1-1",
  moon: "M13.75 9.5A6 6 0 1 1 6.5 2.25a5.2 5.2 0 0 0 7.25 7.25",
};

let lastId = 0;
const newId = () => `ui-${++lastId}`;

/** A decorative icon; see `ICONS`. */
export function icon(kind) {
  return svg("svg", { class: "icon", viewBox: "0 0 16 16", "aria-hidden": true }, svg("path", { d: ICONS[kind] }));
}

/** A view's outermost element. Its title also becomes the title of the tab. */
export function page(title, options, ...children) {
  const { subtitle, actions } = options ?? {};
  const heading = h("h1", null, title);
  document.title = `${heading.textContent} · allsource`;
  return h("div", { class: "page" },
    h("div", { class: "page-header" },
      h("div", null, heading, subtitle && h("div", { class: "subtitle" }, subtitle)),
      actions && h("div", { class: "actions" }, actions)),
    children);
}

/** A panel. `title` is text, an element, `{title, hint, actions}`, or null for none. */
export function card(title, ...children) {
  const header = title?.constructor === Object ? title : { title };
  const heading = header.title && h("h2", null, header.title);
  return h("section", { class: "card", "aria-label": heading?.textContent },
    heading && h("div", { class: "card-header" },
      h("div", null, heading, header.hint && h("p", { class: "hint" }, header.hint)),
      header.actions && h("div", { class: "actions" }, header.actions)),
    children);
}

/**
 * A table that scrolls sideways in a narrow window.
 * @param {Array} columns Labels, or `{label, numeric, class}`. A numeric column is aligned to the right.
 * @param {Array} rows Arrays of cells, or `tr` elements.
 */
export function table(columns, rows) {
  const specs = columns.map((column) => (column?.constructor === Object ? column : { label: column }));
  const classes = specs.map((spec) => [spec.numeric && "numeric", spec.class]);
  const row = (cells) => h("tr", null, cells.map((cell, index) => h("td", { class: classes[index] }, cell)));
  return h("div", { class: "table-scroll" },
    h("table", null,
      h("thead", null, h("tr", null, specs.map((spec, index) => h("th", { scope: "col", class: classes[index] }, spec.label)))),
      h("tbody", null, rows.map((cells) => (cells instanceof Node ? cells : row(cells))))));
}

/** Labelled values in a row: `[[label, value], ...]`. */
export function facts(pairs) {
  return h("dl", { class: "facts" },
    pairs.filter(Boolean).map(([label, value]) => h("div", null, h("dt", null, label), h("dd", null, value))));
}

/** A state. `kind` is "ok", "warn", "bad", "info" or "muted". */
export function badge(kind, text) {
  return h("span", { class: ["badge", kind] }, icon(kind), text);
}

/** A message in a tinted box, with the kinds of `badge`. */
export function notice(kind, ...children) {
  return h("div", { class: ["notice", kind] }, icon(kind), h("div", null, children));
}

/** A node's id, with its colour. */
export function nodeLabel(id) {
  return h("span", { class: "node-label", style: { "--color": nodeColor(id) } }, id);
}

/**
 * A button. It ignores clicks until a promise that `onclick` returned has settled.
 * @param {Object} options `kind` ("primary", "danger" or "quiet"), and any attributes.
 */
export function button(label, onclick, { kind, ...attrs } = {}) {
  const element = h("button", { type: "button", ...attrs, class: ["button", kind, attrs.class].flat() }, label);
  element.addEventListener("click", async (event) => {
    if (element.hasAttribute("aria-busy")) return event.preventDefault();
    const result = onclick?.(event);
    if (!(result instanceof Promise)) return;
    element.setAttribute("aria-busy", "true");
    try {
      await result;
    } catch (error) {
      if (error.name !== "ApiError") throw error;
      toast(sentence(error.message), "bad");
    } finally {
      element.removeAttribute("aria-busy");
    }
  });
  return element;
}

/** A form control with its label, and optionally a hint below it. */
export function field(label, input, hint) {
  input.id ||= newId();
  const description = hint && h("span", { class: "hint", id: newId() }, hint);
  if (description) input.setAttribute("aria-describedby", description.id);
  return h("div", { class: ["field", input.type === "checkbox" && "check"] },
    h("label", { for: input.id }, label), input, description);
}

/** Links to the parts of a view: `[{id, label, href}]`. `current` is an id. */
export function tabs(items, current) {
  return h("nav", { class: "tabs", "aria-label": "Sections" },
    items.map((item) => h("a", { href: item.href, "aria-current": item.id === current ? "page" : null }, item.label)));
}

/** Says that there is nothing to show, and what would change that. */
export function empty(title, hint) {
  return h("div", { class: "empty" }, h("p", { class: "empty-title" }, title), hint && h("p", null, hint));
}

/** A placeholder until the first response arrives. */
export function loading() {
  return h("div", { class: "loading", role: "status" }, "Loading…");
}

/** An error, with a button if `retry` is given. It retries by itself after a lost connection or an outage of the database. */
export function errorBox(error, retry) {
  const box = h("div", { class: "notice bad", role: "alert" },
    icon("bad"),
    h("div", null, sentence(error.message ?? String(error)), " ", typeof error.code === "string" && h("code", null, error.code)),
    retry && button("Try again", () => retry()));
  if (retry && error.code === "unreachable" && error.details.definite) {
    const waiting = new AbortController();
    onConnection(({ state }) => {
      if (state === "lost") return;
      waiting.abort();
      if (box.isConnected) retry();
    }, waiting.signal);
  }
  if (retry && error.status === 503 && isDatabase()) onceAvailable(() => box.isConnected && retry());
  return box;
}

/** A node's messages begin in lower case and have no full stop. */
export function sentence(text) {
  return text.replace(/^[a-z]+ /, (word) => word[0].toUpperCase() + word.slice(1)).replace(/(?<![.?!])$/, ".");
}

/** Show a short message for a few seconds. */
export function toast(text, kind = "ok") {
  const element = h("div", { class: ["toast", kind] }, icon(kind), h("span", null, text));
  document.getElementById("toasts").append(element);
  setTimeout(() => element.remove(), kind === "ok" ? TOAST_MS : 3 * TOAST_MS);
}

/** A button that copies the result of `getText()`, or shows it if the browser denies the clipboard. */
export function copyButton(label, getText) {
  return button(label, async () => {
    const text = await getText();
    try {
      await navigator.clipboard.writeText(text); // undefined on plain HTTP, except on localhost
      toast("Copied");
    } catch {
      const area = h("textarea", { readonly: true, rows: 8, value: text });
      dialog(label, field("Copy this text", area));
      area.select();
    }
  });
}

/** Open a modal dialog and return its element. `close()`, Escape and navigation remove it. */
export function dialog(title, ...children) {
  const heading = h("h2", { id: newId() }, title);
  const element = h("dialog", { "aria-labelledby": heading.id, onclose: () => element.remove() },
    heading,
    children,
    button("×", () => element.close(), { kind: "quiet", class: "dialog-close", "aria-label": "Close" }));
  document.body.append(element);
  element.showModal();
  return element;
}

/** Ask the user to type `name` before an irreversible action. `action` labels the button. */
export function confirmTyped({ title, body, name, action }) {
  return new Promise((resolve) => {
    const confirm = button(action, null, { kind: "danger", type: "submit", disabled: true });
    // A name with hidden characters is shown with escapes, and can be typed that way.
    const accepted = [name, userText(name).textContent];
    const input = h("input", {
      autocomplete: "off",
      autocapitalize: "off",
      spellcheck: "false",
      autofocus: true,
      oninput: () => (confirm.disabled = !accepted.includes(input.value)),
    });
    const onsubmit = (event) => {
      event.preventDefault();
      element.close("confirmed");
    };
    const element = dialog(title,
      h("form", { class: "stack", onsubmit },
        h("div", { class: "stack" }, typeof body === "string" ? h("p", null, body) : body),
        field(["Type ", userText(name), " to confirm"], input),
        h("div", { class: "actions end" }, button("Cancel", () => element.close()), confirm)));
    element.addEventListener("close", () => resolve(element.returnValue === "confirmed"));
  });
}

/** The timers of the updates that wait for the end of a click, by element. */
const postponed = new WeakMap();

/**
 * Replace those children of an element that differ from the given ones. The keyboard focus and the scroll
 * positions of tables carry over. An equal child stays in place, with its old listeners.
 * The update waits while a link or button in the element is pressed, because replacing it would lose the click.
 */
export function update(element, ...children) {
  clearTimeout(postponed.get(element));
  if (element.querySelector("a:active, button:active")) {
    postponed.set(element, setTimeout(() => update(element, children), PRESSED_MS));
    return element;
  }
  const focused = document.activeElement;
  const focusPath = element.contains(focused) ? pathTo(focused, element) : null;
  const scrolled = [...element.querySelectorAll(".table-scroll")].map((one) => [pathTo(one, element), one.scrollLeft]);
  const wanted = nodes(children);
  const old = [...element.childNodes];
  const next = wanted.map((child, index) =>
    !child.parentNode && !wanted.includes(old[index]) && child.isEqualNode(old[index] ?? null) ? old[index] : child);
  const kept = new Set(next);
  for (const child of old) if (!kept.has(child)) child.remove();
  next.forEach((child, index) => {
    if (element.childNodes[index] !== child) element.insertBefore(child, element.childNodes[index] ?? null);
  });
  for (const [path, left] of scrolled) if (left) follow(path, element)?.scrollTo({ left });
  if (focusPath && document.activeElement !== focused) {
    const successor = focused.isConnected ? focused : follow(focusPath, element);
    if (successor?.tagName === focused.tagName) successor.focus({ preventScroll: true });
  }
  return element;
}

function pathTo(node, root) {
  return node === root ? [] : [...pathTo(node.parentNode, root), [...node.parentNode.children].indexOf(node)];
}

function follow(path, root) {
  return path.reduce((node, index) => node?.children[index], root);
}
