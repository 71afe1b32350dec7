/** The Operations view. Each tab is a module in operations/, and is shown only to users who may use it. Scavenging tells the others who may. */

import { h } from "../lib/dom.js";
import { href } from "../lib/router.js";
import { can, isDatabase, isReadOnly } from "../lib/session.js";
import { card, empty, page, tabs } from "../lib/ui.js";
import { renderAudit } from "./operations/audit.js";
import { renderBackups } from "./operations/backups.js";
import { renderDeletion } from "./operations/deletion.js";
import { renderMembership } from "./operations/membership.js";
import { renderRetention } from "./operations/retention.js";
import { renderScavenging } from "./operations/scavenging.js";

const TABS = [
  { id: "membership", label: "Membership", render: renderMembership, needsNodes: true, roles: ["ops", "admin"] },
  { id: "retention", label: "Retention", render: renderRetention, roles: ["ops", "delete"] },
  { id: "scavenging", label: "Scavenging", render: renderScavenging, roles: ["ops", "admin", "delete"] },
  { id: "backups", label: "Backups", render: renderBackups, needsNodes: true, roles: ["ops"] },
  { id: "audit", label: "Audit log", render: renderAudit, needsNodes: true, roles: ["ops"] },
  { id: "delete", label: "Delete", render: renderDeletion, needsWrites: true, roles: ["delete"] },
];

export const routes = { "/operations": render };

function render(root, params, signal) {
  const present = TABS.filter(({ needsNodes, needsWrites }) => !(needsNodes && isDatabase()) && !(needsWrites && isReadOnly()));
  const allowed = present.filter(({ roles }) => roles.some((role) => can(role)));
  const tab = present.find(({ id }) => id === params.get("tab")) ?? allowed[0] ?? present[0];
  const links = allowed.map(({ id, label }) => ({ id, label, href: href("/operations", { tab: id }) }));
  const body = h("div", { class: "stack operations" });
  root.append(page("Operations", null, links.length > 0 && tabs(links, tab.id), body));
  document.title = `${tab.label} · ${document.title}`;
  root.querySelector("[aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });
  if (allowed.includes(tab)) return tab.render(body, params, signal);
  body.append(card(null, empty("You have no access to this page", `It needs the role ${tab.roles.join(" or ")}.`)));
}
