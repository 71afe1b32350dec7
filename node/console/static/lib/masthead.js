/** The header of every page: navigation, the cluster's health, the connection, the user and the theme. */

import { connection, onConnection } from "./connection.js";
import { h, name } from "./dom.js";
import { plural, time } from "./format.js";
import { current, href } from "./router.js";
import { can, cluster, hasToken, isDatabase, isReadOnly, me, onCluster, outage, signOut } from "./session.js";
import { badge, button, icon, nodeLabel, notice, sentence, toast, update } from "./ui.js";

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

function clusterStatus({ state, node }) {
  return [
    h("span", { class: "cluster-name", title: "Cluster" }, cluster().cluster),
    state === "lost" ? badge("muted", "Unknown") : health(cluster()),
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

/** The state of the nodes only. The overview's verdict also covers consumer groups and backups. */
function health({ nodes, partitions, founding_id: foundingId }) {
  const inState = (state) => nodes.filter((node) => node.state === state).map((node) => node.id);
  const [down, suspect] = [inState("down"), inState("suspect")];
  const leaderless = partitions.filter(({ owner }) => owner === null || down.includes(owner)).length;
  if (leaderless) return badge("bad", `${plural(leaderless, "partition")} unavailable`);
  if (down.length) return badge("warn", `${plural(down.length, "node")} down`);
  if (suspect.length) return badge("warn", `${plural(suspect.length, "node")} suspect`);
  if (nodes.some((node) => node.yields || node.disk_hangs || node.damaged.length)) return badge("warn", "Degraded");
  return partitions.length || foundingId ? badge("ok", `${plural(nodes.length, "node")} up`) : badge("muted", "Starting");
}

function connectionNotice({ state, node, home, lostSince }) {
  if (state === "moved") {
    return notice("warn", h("strong", null, `Node ${home} is not responding.`), ` The console continues through ${node}.`);
  }
  if (state === "home" && outage()) {
    return notice("bad", h("strong", null, "The database is unavailable."), ` ${sentence(outage().message)} The console keeps trying.`);
  }
  return state === "lost" && notice("bad",
    h("strong", null, isDatabase() ? "The server is not reachable." : "No node is reachable."),
    ` The data on this page is stale since ${time(lostSince)}. The console keeps trying.`);
}

function account() {
  const { credential, auth_mode: mode } = me();
  const user = me().user ?? (credential === "client_secret" && "client secret");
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
