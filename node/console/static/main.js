/** Starts the console and renders the view of each route. All views load now: the node may be gone later. */

import { learnPolicy } from "./lib/connection.js";
import { h } from "./lib/dom.js";
import { renderMasthead, startMasthead } from "./lib/masthead.js";
import { sleep } from "./lib/poll.js";
import { current, href, leave, leaving, onNavigate } from "./lib/router.js";
import { allowsAnonymous, isDatabase, me, outage, signOut, start, takeTokenOfLink } from "./lib/session.js";
import { card, empty, errorBox, loading, page } from "./lib/ui.js";
import * as database from "./views/database.js";
import * as events from "./views/events.js";
import * as groups from "./views/groups.js";
import * as operations from "./views/operations.js";
import * as overview from "./views/overview.js";
import { renderSignIn } from "./views/sign-in.js";
import * as streams from "./views/streams.js";
import * as timeline from "./views/timeline.js";
import * as top from "./views/top.js";

const RETRY_MS = 2000;
const routesOf = (...views) => new Map(views.flatMap((view) => Object.entries(view.routes)));
const CLUSTER_ROUTES = routesOf(overview, timeline, top, streams, events, groups, operations);
const DATABASE_ROUTES = routesOf(database, streams, events, groups, operations);

const main = document.getElementById("main");

/** End the current view, and return the element and the signal for the next one. */
function nextView() {
  leave();
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  const root = h("div");
  main.replaceChildren(root);
  renderMasthead();
  return { root, signal: leaving() };
}

async function render(reason) {
  const { root, signal } = nextView();
  if (!me()) return renderSignIn(root, { reason, cancel: allowsAnonymous() && signOut });
  const { path, params } = current();
  try {
    await ((isDatabase() ? DATABASE_ROUTES : CLUSTER_ROUTES).get(path) ?? renderNotFound)(root, params, signal);
  } catch (error) {
    if (signal.aborted) return;
    root.replaceChildren(page("This page did not load", null, errorBox(error, render)));
    if (error.name !== "ApiError") reportError(error);
  }
}

/** Rendering closes the dialogs, which would lose what the user has typed. A new view makes the wait needless. */
function renderAfterDialogs() {
  const dialog = document.querySelector("dialog[open]");
  if (dialog) dialog.addEventListener("close", renderAfterDialogs, { signal: leaving() });
  else render();
}

function renderNotFound(root) {
  const hint = h("a", { href: href("/") }, "Go to the overview");
  root.append(page("Page not found", null, card(null, empty("The console has no page at this address.", hint))));
}

function navigate() {
  if (takeTokenOfLink()) return location.reload(); // pasted into an open console
  main.focus({ preventScroll: true }); // before the view, which may focus one of its controls
  scrollTo(0, 0);
  render();
}

document.getElementById("skip").addEventListener("click", (event) => {
  event.preventDefault(); // the hash holds the route
  main.focus();
});

// Leaving a view aborts its requests, which is not an error.
addEventListener("unhandledrejection", (event) => {
  if (event.reason?.name === "AbortError") event.preventDefault();
});

startMasthead(() => renderSignIn(nextView().root, { cancel: navigate }));
nextView().root.append(loading());
await learnPolicy();
for (;;) {
  try {
    await start(render, renderAfterDialogs);
    break;
  } catch (error) {
    const title = outage() === error ? "The database is unavailable" : "Connecting";
    nextView().root.append(page(title, { subtitle: "The console keeps trying." }, errorBox(error)));
    await sleep(RETRY_MS);
  }
}
onNavigate(navigate);
