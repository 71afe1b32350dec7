/**
 * Chooses the node that the console talks to.
 *
 * The console uses its *home*, the node that served the page. If a request gets no response, it probes every
 * member and continues through one that responds. It returns home when that node is ready again.
 * It also leaves a node that hears no heartbeats: one with an empty disk, or one that is about to be removed.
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
/** Whether the page has its home's address in the cluster map, and not a proxy's; and whether the members now refuse it. */
let [isHomeListed, hasLeft] = [false, false];
let inUse = new AbortController();
let searching = null;
/** The origins that the page may call, and those that it could after a reload. Each policy names the members of its time. */
let [policy, newestPolicy] = [null, []];

/** A script cannot read its page's Content-Security-Policy, so this asks for it again. Call it first when the page has loaded. */
export async function learnPolicy() {
  const response = await fetch(document.baseURI, { method: "HEAD", signal: AbortSignal.timeout(PROBE_MS) }).catch(() => null);
  newestPolicy = response?.headers.get("content-security-policy")?.match(/connect-src ([^;,]*)/)?.[1].split(" ") ?? newestPolicy;
  policy ??= newestPolicy;
}

function needsReload(url) {
  const { origin } = new URL(url);
  return url !== HOME && newestPolicy.includes(origin) && !policy.includes(origin);
}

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

/**
 * `state` is "home", "moved" (to another member) or "lost" (no node has responded since `lostSince`). A database has no `home`.
 * `hasLeft` says that it is lost because its home is no longer a member. `unnamed` are the members that the page can call only after a reload.
 */
export function connection() {
  const node = base === HOME ? homeId : [...members].find(([, url]) => url === base)?.[0];
  const unnamed = [...members.keys()].filter((id) => needsReload(baseOf(id)));
  return { state: lostSince ? "lost" : base === HOME ? "home" : "moved", node, home: homeId, lostSince, hasLeft, unnamed };
}

/** Call `callback` with `connection()` after each change, until the signal aborts. */
export function onConnection(callback, signal) {
  changes.addEventListener("change", () => callback(connection()), { signal });
}

/** Learn the members from the response to `GET /v1/cluster` that came from the base URL `from`. */
export async function learnMembers(status, from) {
  if (from === HOME) homeId = status.node ?? null;
  if (!status.nodes.length) return; // the node has not joined yet, or the server has one database
  const before = [...members.values()].join();
  members = new Map(status.nodes.map((node) => [node.id, memberBase(node.http_address)]).filter(([, url]) => url));
  isHomeListed ||= members.get(homeId) === HOME;
  if (before !== [...members.values()].join()) await learnPolicy();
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
  if (from === base && !hasLeft) use(base);
}

/** Find a node after `failed` did not respond, or did not know the cluster's state. Resolves to whether there is one. */
export async function failOver(failed) {
  if (failed !== base) return true;
  searching ??= findNode().finally(() => (searching = null));
  return searching;
}

async function findNode() {
  const others = [...new Set([HOME, ...[...members.keys()].map(baseOf)])].filter((url) => url !== base && !needsReload(url));
  const first = (urls, check) => Promise.any(urls.map(check)).catch(() => null);
  const responding = async (path) => (await first([base], (url) => probe(url, path))) ?? first(others, (url) => probe(url, path));
  let found = await responding("health/ready");
  const hadLeft = hasLeft;
  hasLeft = !found && isHomeListed && Boolean(await first([base, ...others].filter((url) => url !== HOME), refusal));
  // Without a quorum no node may be ready, but a live one still reports the cluster's state.
  if (!hasLeft) found ??= await responding("health/live");
  if (found) use(found);
  else if (!lostSince || hasLeft !== hadLeft) change(base, lostSince ?? Date.now());
  return Boolean(found);
}

/** Continue through this member. */
export function continueThrough(id) {
  use(baseOf(id));
}

/** Resolves if the node runs, but does not accept this page's origin. A node accepts those of all members. */
async function refusal(url) {
  const ask = (mode) => fetch(`${url}health/live`, { mode, signal: AbortSignal.timeout(PROBE_MS), cache: "no-store" });
  const fails = () => ask("cors").then(() => false, (error) => error instanceof TypeError);
  // A refusal looks like a stopped node, except that a request without CORS succeeds. The node may also have just started.
  if ((await fails()) && (await ask("no-cors")) && (await fails())) return url;
  throw new Error("the node has not refused");
}

/** Return to the node that served the page, if it is ready. */
export async function tryHome() {
  if (base !== HOME || hasLeft) await probe(HOME, "health/ready").then(use, () => {});
}

async function probe(url, path) {
  const response = await fetch(url + path, { signal: AbortSignal.timeout(PROBE_MS), cache: "no-store" });
  await response.arrayBuffer();
  if (!response.ok) throw new Error(`${path} returned ${response.status}`);
  return url;
}

function use(url) {
  hasLeft = false;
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
