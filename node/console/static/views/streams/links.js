/** Links between the views of streams. */
import { h, name } from "../../lib/dom.js";
import { href } from "../../lib/router.js";
import { canRead } from "./grants.js";

/** The name of a stream, tag or partition, as a link if the user may read it. */
export function sourceLink(kind, id, params) {
  return canRead({ kind, id }) ? h("a", { href: href(`/${kind}`, { id, ...params }) }, name(id)) : name(id);
}

/** Labels, each as a link to its search. `attrs` are those of each link. */
export function labelLinks(labels, attrs) {
  return h("span", { class: "labels" },
    labels.map((label) => h("a", { class: "label", href: href("/find", { label }), ...attrs }, name(label))));
}

/** A row of links to other pages, from `{label: target}`. A link without a target is disabled. */
export function pager(links, label = "Pages") {
  return h("nav", { class: "pager", "aria-label": label },
    Object.entries(links).map(([text, target]) =>
      h("a", { class: "button", href: target || null, role: "link", "aria-disabled": target ? null : true }, text)));
}
