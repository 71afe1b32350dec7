/** The routes that look across all streams. `events/` has the parts. */
import { h } from "../lib/dom.js";
import { href } from "../lib/router.js";
import { can } from "../lib/session.js";
import { card, empty, page, tabs } from "../lib/ui.js";
import { renderId } from "./events/id.js";
import { renderLabels } from "./events/labels.js";
import { renderNewest } from "./events/newest.js";
import { renderTimers } from "./events/timers.js";

const TABS = [
  { id: "/events", label: "Newest", render: renderNewest, subtitle: "The newest events of all streams." },
  { id: "/find", label: "By label", render: renderLabels, subtitle: "The events that have all the labels, newest first." },
  { id: "/id", label: "By id", render: renderId, subtitle: "One event, in whichever stream it is." },
  { id: "/timers", label: "Timers", render: renderTimers, subtitle: "Events that are appended when they are due." },
];

export const routes = Object.fromEntries(TABS.map((tab) => [tab.id, (...view) => renderTab(tab, ...view)]));

function renderTab({ id, render, subtitle }, root, params, signal) {
  const content = h("div", { class: "stack" });
  root.append(page("Events", { subtitle }, tabs(TABS.map((tab) => ({ ...tab, href: href(tab.id) })), id), content));
  if (can("read") || can("ops")) return render(content, params, signal);
  content.append(card(null, empty("Your grants do not allow reading", "Ask an operator for the role read.")));
}
