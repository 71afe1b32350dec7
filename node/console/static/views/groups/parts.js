/** The pieces that the list of groups and a group's page share. */

import { h, name, visible } from "../../lib/dom.js";
import { duration } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { can } from "../../lib/session.js";
import { badge, button, errorBox } from "../../lib/ui.js";

const STATUSES = {
  running: ["ok", "Running"],
  failing: ["bad", "Failing"],
  stopped: ["warn", "Stopped"],
  paused: ["info", "Paused"],
};

/** A group's status. A running group with stuck work is not green. */
export function statusBadge({ status, retries, parked }) {
  if (status === "running" && retries.length) return badge("warn", "Retrying");
  if (status === "running" && parked) return badge("warn", "Running");
  return badge(...(STATUSES[status] ?? ["muted", status]));
}

/** The age of a group's oldest unhandled event. */
export function oldestOf({ lag, oldest_unhandled_age_s: age }) {
  return duration(lag && age != null ? age * 1000 : null);
}

/** A handler's error. Its line breaks stay, and other control characters are visible. */
export function errorText(text) {
  return h("bdi", { class: "group-error" }, text.split("\n").map(visible).join("\n"));
}

/** A link to a stream at a version, or only its name if the user may not read it. */
export function streamLink(stream, version) {
  const label = [name(stream), version != null && h("span", { class: "muted" }, ` #${version}`)];
  if (!can("read", stream)) return h("span", null, label);
  return h("a", { href: href("/stream", { id: stream, from: version, open: version }) }, label);
}

/** Says why a request failed. Any other error, such as that of an aborted request, is thrown again. */
export function failed(error, retry) {
  if (error.name !== "ApiError") throw error;
  return errorBox(error, retry);
}

/** Buttons to the first and the next page, where there is one. `turn` gets the page's `after`, or null. */
export function pager(after, next, turn) {
  return (after || next) && h("div", { class: "actions end group-pager", "data-next": next },
    button("First page", () => turn(null), { disabled: !after }),
    button("Next page", () => turn(next), { disabled: !next }));
}
