/** Deletes, truncates and erases, each after the user has typed the stream's name. */
import { get, send } from "../../lib/api.js";
import { h, name } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { current, go } from "../../lib/router.js";
import { can } from "../../lib/session.js";
import { confirmTyped, field, toast } from "../../lib/ui.js";

const ERASURE = "The id, type, time and version stay. This cannot be undone.";

/** Offers the three ways to delete a stream's events. `shown` is the stream's version on the page, if it has one. */
export async function deleteStream(stream, shown) {
  const version = shown ?? (await versionOf(stream));
  const guard = versionGuard(version);
  const before = h("input", { type: "number", min: 1, max: version ? version + 1 : null, required: true, disabled: true });
  const beforeField = field("First version to keep", before);
  beforeField.hidden = true;
  let way = "delete";
  const choice = (value, label, hint) => {
    const onchange = () => {
      way = value;
      before.disabled = beforeField.hidden = way !== "truncate";
      if (guard.element) guard.element.hidden = way === "truncate"; // newer events stay in any case
    };
    const element = field(label, h("input", { type: "radio", name: "way", checked: value === way, onchange }), hint);
    element.classList.add("check");
    return element;
  };
  const body = [
    h("p", null, "Deleted events cannot be brought back."),
    choice("truncate", "Older events only", "Truncates the stream below a version."),
    beforeField,
    choice("delete", "All events", "Also cancels its timers. A later append reopens the stream."),
    choice("forever", "All events, forever", "Also cancels its timers. The name can never be used again."),
    guard.element,
  ];
  if (!(await confirmTyped({ title: ["Delete from ", name(stream)], body, name: stream, action: "Delete" }))) return;
  if (way === "truncate") {
    await change("POST", "/truncate", { query: { id: stream }, body: { before: before.valueAsNumber } });
    toast(`Deleted the events below version ${count(before.valueAsNumber)}`);
  } else {
    const query = { id: stream, forever: way === "forever", expected_version: guard.expected() };
    await change("DELETE", "", { query });
    toast("Deleted the stream");
  }
}

/** Erases all events of a stream. For `shown`, see `deleteStream`. */
export async function eraseStream(stream, shown) {
  const guard = versionGuard(shown ?? (await versionOf(stream)));
  const body = [h("p", null, `Removes the data, metadata and labels of every event in the stream, and cancels its timers. ${ERASURE}`), guard.element];
  if (!(await confirmTyped({ title: ["Erase ", name(stream)], body, name: stream, action: "Erase" }))) return;
  await change("POST", "/erase", { query: { id: stream }, body: { expected_version: guard.expected() } });
  toast("Erased the stream's events");
}

/** Erases one event. */
export async function eraseEvent({ stream, version }) {
  const title = [`Erase version ${count(version)} of `, name(stream)];
  const body = `Removes the data, metadata and labels of this event. ${ERASURE}`;
  if (!(await confirmTyped({ title, body, name: stream, action: "Erase" }))) return;
  await change("POST", "/erase", { query: { id: stream }, body: { versions: [version] } });
  toast(`Erased version ${count(version)}`);
}

/** The stream's version now: 0 if it has no events, and null if the user may not read it. */
async function versionOf(stream) {
  if (!can("read", stream)) return null;
  try {
    return (await get("/v1/streams/-", { id: stream })).current_version;
  } catch (error) {
    if (error.code === "not_found") return 0;
    throw error;
  }
}

/** A checkbox that protects the events that the user has not seen. */
function versionGuard(version) {
  const box = h("input", { type: "checkbox", checked: true });
  const label = version ? `Only if the stream is still at version ${count(version)}` : "Only if the stream still has no events";
  return {
    element: version !== null && field(label, box),
    expected: () => (version !== null && box.checked ? version || "no_stream" : "any"),
  };
}

/** Sends a request about a stream. A failure too can mean that the page is out of date. */
function change(method, action, options) {
  return send(method, `/v1/streams/-${action}`, options).finally(refresh);
}

function refresh() {
  const { path, params } = current();
  // A live view updates its rows itself, and would lose them.
  if (path !== "/live" && !params.has("live")) go(path, params); // renders the view again
}
