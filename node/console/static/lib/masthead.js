/** The header of every page: navigation, the cluster's health, the connection, the user and the theme. */

import { baseOf, connection, onConnection } from "./connection.js";
import { h, name } from "./dom.js";
import { time } from "./format.js";
import { current, href } from "./router.js";
import { can, cluster, hasToken, isDatabase, isReadOnly, me, onCluster, outage, signOut } from "./session.js";
import { badge, button, icon, nodeLabel, notice, sentence, toast, update } from "./ui.js";
import { listed } from "./words.js";

const THEME_KEY = "allsource.theme";
const prefersDark = matchMedia("(prefers-color-scheme: dark)");

/** The first path of a section is its link. A user needs one of its roles to see the link. */
const SECTIONS = [
  { label: "Overview", paths: ["/"] },
  { label: "Timeline", paths: ["/timeline"], needsNodes: true },
  { label: "Top", paths: ["/top"], needsNodes: true, roles: ["ops", "admin"] },
  { label: "Streams", paths: ["/streams", "/stream", "/tag", "/partition", "/live"], roles: ["read", "append", "delete", "ops"] },
  { label: "Events", paths: ["/events", "/find", "/id", "/timers"], roles: ["read", "ops"] },
  { label: "Groups", paths: ["/groups", "/group"], roles: ["consume", "ops"] },
  { label: "Operations", paths: ["/operations"], roles: ["ops", "admin", "delete"], databaseRoles: ["ops", "delete"] },
];

let onSignIn;

/** Keep the header up to date. `showSignIn` is called when an anonymous user wants to sign in. */
export function startMasthead(showSignIn) {
  onSignIn = showSignIn;
  applyTheme();
  prefersDark.addEventListener("change", renderMasthead);
  onCluster(renderMasthead);
  let before = "home";
  onConnection(({ state, node }) => {
    if (state === "home" && before !== "home" && node) toast(`Connected to ${node} again`);
    before = state;
    renderMasthead();
  });
}

/** Render the header for the current route and session. */
export function renderMasthead() {
  const link = connection();
  const isActive = me() && cluster();
  const part = (id, ...children) => update(document.getElementById(id), children);
  document.body.classList.toggle("left", link.hasLeft);
  document.body.classList.toggle("stale", link.state === "lost" || (Boolean(outage()) && current().path !== "/"));
  part("navigation", isActive && SECTIONS.filter(isOffered).map(sectionLink));
  part("status", isActive && (isDatabase() ? databaseStatus(link) : clusterStatus(link)));
  part("account", isActive && account(), themeButton());
  part("connection", isActive && connectionNotice(link));
}

function isOffered({ needsNodes, roles, databaseRoles = roles }) {
  if (isDatabase() && needsNodes) return false;
  return (isDatabase() ? databaseRoles : roles)?.some((role) => can(role)) ?? true;
}

/** The state of the nodes only. The overview's verdict also covers consumer groups and backups. */
function clusterStatus({ state, node }) {
  const { level, label, summary } = cluster().health;
  return [
    h("span", { class: "cluster-name", title: "Cluster" }, cluster().cluster),
    state === "lost" ? badge("muted", "Unknown") : h("span", { title: summary }, badge(level, label)),
    state !== "lost" && h("span", { class: "muted", title: "The node in use" }, "via ", nodeLabel(node)),
  ];
}

function databaseStatus({ state }) {
  const [kind, text] =
    state === "lost" ? ["muted", "Unknown"]
    : outage() ? ["bad", "Database unavailable"]
    : isReadOnly() ? ["info", "Read-only"]
    : cluster().refuses_writes ? ["bad", "No writes"]
    : ["ok", "Database up"];
  return h("span", { title: cluster().database }, badge(kind, text));
}

function sectionLink({ label, paths }) {
  return h("a", { href: href(paths[0]), "aria-current": paths.includes(current().path) ? "page" : null }, label);
}

function connectionNotice({ state, node, home, lostSince, hasLeft, unnamed }) {
  if (hasLeft) return notice("info", h("strong", null, `Node ${home} has left the cluster.`), memberLinks(home));
  if (state === "lost") {
    return notice("bad", h("strong", null, isDatabase() ? "The server is not reachable." : "No node is reachable."),
      ` The data on this page is stale since ${time(lostSince)}. The console keeps trying.`, memberLinks(home));
  }
  if (state === "home" && outage()) {
    return notice("bad", h("strong", null, "The database is unavailable."), ` ${sentence(outage().message)} The console keeps trying.`);
  }
  const conditions = cluster().nodes.find(({ id }) => id === home)?.conditions;
  const cause = conditions?.[0].level === "warn" ? conditions[0].reason : `${home} is not ready`;
  return [
    state === "moved" && notice("warn", h("strong", null, `${cause}.`), ` The console continues through ${node}.`),
    unnamed.length > 0 && notice("info", h("strong", null, `This page cannot reach ${listed(unnamed)} until you reload it.`),
      " It knows only the members of the time when it was loaded. ", button("Reload", () => location.reload())),
  ];
}

/** Links to the current view in the consoles of the other members. */
function memberLinks(home) {
  const others = cluster().nodes.filter(({ id }) => id !== home);
  const url = ({ id, http_address: address }) => `${baseOf(id) ?? `${location.protocol}//${address}/`}ui/${location.hash}`;
  return others.length > 0 && [" Open the console of ", others.map((node, index) => [index > 0 && ", ", h("a", { href: url(node) }, node.id)]), "."];
}

function account() {
  const { credential, auth_mode: mode } = me();
  const user = me().user ?? { client_secret: "client secret", cluster_secret: "operator" }[credential];
  return [
    user && h("span", { class: "user", title: "The signed-in user" }, name(user)),
    hasToken() && button("Sign out", signOut, { kind: "quiet" }),
    !hasToken() && mode === "optional" && button("Sign in", () => onSignIn(), { kind: "quiet" }),
  ];
}

function systemTheme() {
  return prefersDark.matches ? "dark" : "light";
}

function applyTheme() {
  document.documentElement.dataset.theme = localStorage.getItem(THEME_KEY) ?? "system";
}

/** Switching to the system's theme removes the choice, so the console follows the system again. */
function themeButton() {
  const other = (localStorage.getItem(THEME_KEY) ?? systemTheme()) === "dark" ? "light" : "dark";
  const label = `Switch to the ${other} theme`;
  const toggle = () => {
    if (other === systemTheme()) localStorage.removeItem(THEME_KEY);
    else localStorage.setItem(THEME_KEY, other);
    applyTheme();
    renderMasthead();
  };
  return button(icon(other === "dark" ? "moon" : "sun"), toggle, { kind: "quiet", "aria-label": label, title: label });
}
