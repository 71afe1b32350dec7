/** The header of every page: navigation, the cluster's health, the connection, the user and the theme. */

import { connection, onConnection } from "./connection.js";
import { h, name } from "./dom.js";
import { plural, time } from "./format.js";
import { current, href } from "./router.js";
import { can, cluster, hasToken, me, onCluster, signOut } from "./session.js";
import { badge, button, icon, nodeLabel, notice, toast, update } from "./ui.js";

const THEME_KEY = "allsource.theme";
const prefersDark = matchMedia("(prefers-color-scheme: dark)");

/** The first path of a section is its link. A user needs one of its roles to see the link. */
const SECTIONS = [
  { label: "Overview", paths: ["/"] },
  { label: "Timeline", paths: ["/timeline"] },
  { label: "Streams", paths: ["/streams", "/stream", "/tag", "/partition", "/live"], roles: ["read", "append", "delete", "ops"] },
  { label: "Events", paths: ["/events", "/find", "/id", "/timers"], roles: ["read", "ops"] },
  { label: "Groups", paths: ["/groups", "/group"], roles: ["consume", "ops"] },
  { label: "Operations", paths: ["/operations"], roles: ["ops", "admin", "delete"] },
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
  document.body.classList.toggle("stale", link.state === "lost");
  part("navigation", isActive && SECTIONS.filter(({ roles }) => roles?.some((role) => can(role)) ?? true).map(sectionLink));
  part("status", isActive && [
    h("span", { class: "cluster-name", title: "Cluster" }, cluster().cluster),
    link.state === "lost" ? badge("muted", "Unknown") : health(cluster()),
    link.state !== "lost" && h("span", { class: "muted", title: "The node in use" }, "via ", nodeLabel(link.node)),
  ]);
  part("account", isActive && account(), themeButton());
  part("connection", isActive && connectionNotice(link));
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
  if (nodes.some((node) => node.yields || node.damaged?.length)) return badge("warn", "Degraded");
  return partitions.length || foundingId ? badge("ok", `${plural(nodes.length, "node")} up`) : badge("muted", "Starting");
}

function connectionNotice({ state, node, home, lostSince }) {
  if (state === "moved") {
    return notice("warn", h("strong", null, `Node ${home} is not responding.`), ` The console continues through ${node}.`);
  }
  return state === "lost" && notice("bad",
    h("strong", null, "No node is reachable."),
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
