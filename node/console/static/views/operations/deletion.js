/** Leads to a stream's page, which has the actions to truncate, erase and delete it. */

import { h } from "../../lib/dom.js";
import { go, href } from "../../lib/router.js";
import { isDatabase } from "../../lib/session.js";
import { button, card, field } from "../../lib/ui.js";

const ACTIONS = [
  ["Truncate", "Deletes the events before a version."],
  ["Erase", "Removes the data and metadata of events, and keeps their ids and types."],
  ["Delete", "Deletes all events. A later append reopens the stream, unless it was deleted forever."],
];

export function renderDeletion(root) {
  const stream = h("input", { required: true, autocomplete: "off", spellcheck: "false", size: 36 });
  const onsubmit = (event) => {
    event.preventDefault();
    go("/stream", { id: stream.value.trim() });
  };
  const hint = `These actions are on the stream's page. Each asks you to type the stream's name, and is ${isDatabase() ? "logged" : "audited"}.`;
  root.append(card({ title: "Delete or erase a stream", hint },
    h("div", { class: "stack" },
      h("dl", { class: "deletion-kinds" }, ACTIONS.map(([term, text]) => [h("dt", null, term), h("dd", null, text)])),
      h("form", { class: "toolbar", onsubmit },
        field("Stream", stream),
        button("Open stream", null, { kind: "primary", type: "submit" }),
        h("a", { class: "button quiet", href: href("/streams") }, "Search streams")))));
}
