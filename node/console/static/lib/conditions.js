/** Shows the states that the server has worked out (`health`, and the `conditions` of each node), and the warnings. */

import { h, visible } from "./dom.js";
import { badge, copyButton, notice } from "./ui.js";
import { capitalized } from "./words.js";

const LEVELS = ["bad", "warn", "info"];
/** A span in backticks. The full stop after the last one would follow its button. */
const CODE = /`([^`]+)`(?:\.$)?/;

/** A node's state, for a table. */
export function stateBadges({ conditions }, ...more) {
  return h("span", { class: "node-states" },
    conditions.map(({ level, label, reason }) => h("span", { title: reason }, badge(level, label))), more);
}

/** The conditions that have a next step, as the `Warning`s of views/overview-health.js. */
export function conditionWarnings({ health, nodes }) {
  const own = health.conditions.map((one) => ({ ...one, reason: capitalized(one.reason) }));
  return [...own, ...nodes.flatMap((node) => node.conditions)]
    .filter(({ steps }) => steps.length)
    .map(({ kind, level, reason, steps }) => ({ kind, level, title: reason, steps }));
}

/** The warnings in the order of their levels. */
export function worstFirst(warnings) {
  return warnings.toSorted((a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level));
}

/** A region for `warningBoxes`. */
export function warningsRegion() {
  return h("section", { class: "warnings", "aria-label": "Warnings" });
}

/** The next content of a `warningsRegion`. The steps that can lose data stay hidden until the user asks. */
export function warningBoxes(region, warnings) {
  const isOpen = Boolean(region.querySelector("details[open]"));
  return worstFirst(warnings).map((warning) => warningBox(warning, isOpen));
}

/** A `Warning` with its steps. */
export function warningBox({ kind, level, title, steps }, isOpen) {
  const list = h("ul", null, steps.map((step) => h("li", null, typeof step === "string" ? withCommands(step) : ownStep(step))));
  if (kind === "last_resort") return notice("muted", h("details", { open: isOpen }, h("summary", null, `Last resort: ${title}`), list));
  return notice(level, h("h2", null, visible(title)), list);
}

function ownStep({ text, command }) {
  return [h("span", null, visible(text)), command && commandLine(command)];
}

function withCommands(text) {
  const code = (words) => (words.startsWith("allsource ") ? commandLine(words) : h("code", null, visible(words)));
  return h("span", null, text.split(CODE).map((part, index) => (index % 2 ? code(part) : visible(part))));
}

function commandLine(command) {
  return h("span", { class: "command" }, h("code", null, visible(command)), copyButton("Copy", () => command));
}
