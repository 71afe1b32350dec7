/**
 * Chooses the node that the console talks to.
 *
 * The console uses its *home*, the node that served the page. If a request gets no response, it probes every
 * member and continues through one that responds. It returns home when that node is ready again.
 */

const PROBE_MS = 2500;
const HOME = new URL("..", document.baseURI).href;
const LOOPBACK = /^(localhost|127\.0\.0\.1|\[::1\])$/;
/** Hosts that a Content-Security-Policy cannot name. */
const NOT_IN_POLICY = /^0\.0\.0\.0$|[[_]/;

const changes = new EventTarget();
let members = new Map(); // base URLs by node id
let homeId = null;
let base = HOME;
let lostSince = null;
let inUse = new AbortController();
let searching = null;

/** The base URL of the node in use, with a trailing slash. */
export function currentBase() {
  return base;
}

/** The base URL of a member; undefined if this browser has no address for it. */
export function baseOf(id) {
  return id === homeId ? HOME : members.get(id);
}

/** Aborts when the console stops using the current node. */
export function whileInUse() {
  return inUse.signal;
}

/** `state` is "home", "moved" (to another member) or "lost" (no node has responded since `lostSince`). A database has no `home`. */
export function connection() {
  const node = base === HOME ? homeId : [...members].find(([, url]) => url === base)?.[0];
  return { state: lostSince ? "lost" : base === HOME ? "home" : "moved", node, home: homeId, lostSince };
}

/** Call `callback` with `connection()` after each change, until the signal aborts. */
export function onConnection(callback, signal) {
  changes.addEventListener("change", () => callback(connection()), { signal });
}

/** Learn the members from the response to `GET /v1/cluster` that came from the base URL `from`. */
export function learnMembers(status, from) {
  if (from === HOME) homeId = status.node ?? null;
  if (!status.nodes.length) return; // the node has not joined yet, or the server has one database
  members = new Map(status.nodes.map((node) => [node.id, memberBase(node.http_address)]).filter(([, url]) => url));
}

function memberBase(address) {
  if (!URL.canParse(`${location.protocol}//${address}`)) return null;
  const url = new URL(`${location.protocol}//${address}`);
  if (LOOPBACK.test(url.hostname)) {
    if (!LOOPBACK.test(location.hostname)) return null; // it would mean the browser's own machine
    url.hostname = location.hostname;
  }
  return NOT_IN_POLICY.test(url.hostname) ? null : url.href;
}

/** Note that the node at this base URL has responded. */
export function responded(from) {
  if (from === base) use(base);
}

/** Find a node after a request to `failed` got no response. Resolves to whether there is one. */
export async function failOver(failed) {
  if (failed !== base) return true;
  searching ??= findNode().finally(() => (searching = null));
  return searching;
}

async function findNode() {
  const others = [...new Set([HOME, ...[...members.keys()].map(baseOf)])].filter((url) => url !== base);
  const first = (urls, path) => Promise.any(urls.map((url) => probe(url, path))).catch(() => null);
  // Without a quorum no node may be ready, but a live one still reports the cluster's state.
  let found = null;
  for (const path of ["health/ready", "health/live"]) found ??= (await first([base], path)) ?? (await first(others, path));
  if (found) use(found);
  else if (!lostSince) change(base, Date.now());
  return Boolean(found);
}

/** Return to the node that served the page, if it is ready. */
export async function tryHome() {
  if (base !== HOME) await probe(HOME, "health/ready").then(use, () => {});
}

async function probe(url, path) {
  const response = await fetch(url + path, { signal: AbortSignal.timeout(PROBE_MS), cache: "no-store" });
  await response.arrayBuffer();
  if (!response.ok) throw new Error(`${path} returned ${response.status}`);
  return url;
}

function use(url) {
  if (url !== base || lostSince) change(url, null);
}

function change(url, since) {
  if (url !== base || since) {
    inUse.abort();
    inUse = new AbortController();
  }
  [base, lostSince] = [url, since];
  changes.dispatchEvent(new Event("change"));
}
