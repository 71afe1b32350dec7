/** Who is signed in, what that user may do, and the cluster's latest status, which one poll fetches for all views. */

import { ApiError, authenticate, get } from "./api.js";
import { assignColors, ownColor } from "./colors.js";
import { connection, continueThrough, currentBase, failOver, learnMembers, tryHome } from "./connection.js";
import { poll, sleep } from "./poll.js";

const TOKEN_KEY = "allsource.token";
const STATUS_MS = 2000;
/** A node has its status in memory, but that of a database takes several statements. */
const DATABASE_STATUS_MS = 5000;
const STATUS_TIMEOUT_MS = 3000;
const GRANTS_MS = 15_000;

const updates = new EventTarget();
const colors = new Map();
let identity = null;
let status = null;
let statusError = null;
let hasPollFailed = false;
let isTokenOptional = false;
let polling = new AbortController();
let onChange = () => {};
let onRights = () => {};

/** The response to `GET /v1/me`; null while nobody is signed in. */
export function me() {
  return identity;
}

/** Whether the cluster accepted requests without a token when the last session ended. */
export function allowsAnonymous() {
  return isTokenOptional;
}

/** Whether this tab has an access token. */
export function hasToken() {
  return sessionStorage.getItem(TOKEN_KEY) !== null;
}

/**
 * Whether the user has a role: on `name` if one is given, otherwise on anything. A name that ends in `*` asks
 * for everything with that prefix. This only decides what to show; the node checks every request.
 * @param {"streams"|"tags"|"groups"} kind What the name refers to.
 */
export function can(role, name, kind = role === "consume" ? "groups" : "streams") {
  if (!identity) return false;
  if (kind === "streams" && name?.startsWith("$")) return role === "read" && (identity.unrestricted || can("ops"));
  const covers = (pattern) => (pattern.endsWith("*") ? name.startsWith(pattern.slice(0, -1)) : pattern === name);
  return identity.grants.some((grant) => grant.roles.includes(role) && (name == null || grant[kind].some(covers)));
}

/** `can` for an action that changes the store. A server with `--read-only` allows none. */
export function canChange(role, name, kind) {
  return !isReadOnly() && can(role, name, kind);
}

/** Whether the server is `allsource serve`, which has one database and no nodes. */
export function isDatabase() {
  return status?.database !== undefined;
}

/** Whether the server runs with `--read-only`. */
export function isReadOnly() {
  return Boolean(status?.read_only);
}

/** The ApiError that says why the database is unavailable, or null. `cluster()` is stale meanwhile. */
export function outage() {
  return statusError;
}

/** Call `callback` once, when a poll of the status succeeds after a failed one. */
export function onceAvailable(callback) {
  updates.addEventListener("available", callback, { once: true });
}

/** The latest response to `GET /v1/cluster`. Views are rendered only after the first one. */
export function cluster() {
  return status;
}

/** Call `callback` with the cluster's status: at once, and after each poll until the signal aborts. */
export function onCluster(callback, signal) {
  updates.addEventListener("status", () => callback(status), { signal });
  if (status && !signal?.aborted) callback(status);
}

/** A node's colour, as a CSS value. */
export function nodeColor(id) {
  if (id == null) return "var(--muted)";
  return `var(--node-${colors.get(id) ?? ownColor(id)})`;
}

/**
 * Resume this tab's session, or start one without a token if the cluster allows that.
 * @param {function(string=)} callback Called when the user changes; with the reason if a token is no longer valid.
 * @param {function()} rightsCallback Called when what the user may do changes.
 */
export async function start(callback, rightsCallback) {
  [onChange, onRights] = [callback, rightsCallback];
  takeTokenOfLink();
  try {
    await begin(sessionStorage.getItem(TOKEN_KEY));
  } catch (error) {
    if (error.status !== 401) throw error;
    await end();
  }
}

/** Move the token of a link, `#token=...`, from the address bar to this tab. Returns whether there was one. */
export function takeTokenOfLink() {
  const token = location.hash.match(/^#token=([\w-]+)$/)?.[1];
  if (!token) return false;
  sessionStorage.setItem(TOKEN_KEY, token);
  history.replaceState(null, "", "#/");
  return true;
}

/** Sign in. Throws an ApiError, and changes nothing, if the node rejects the token. */
export async function signIn(token) {
  if (!/^[\x20-\x7e]+$/.test(token)) {
    throw new ApiError(401, { error: "unauthorized", message: "An access token has only ASCII characters." });
  }
  try {
    await begin(token);
  } catch (error) {
    authenticate(sessionStorage.getItem(TOKEN_KEY), checkIdentity);
    throw error;
  }
}

/** Forget the token. The session continues anonymously if the cluster allows that. */
export async function signOut() {
  const isRequired = identity?.auth_mode === "required";
  sessionStorage.removeItem(TOKEN_KEY);
  await (isRequired ? end() : begin(null).catch(end));
}

async function begin(token) {
  authenticate(token, () => {});
  const found = await get("/v1/me", null, { timeoutMs: STATUS_TIMEOUT_MS });
  await fetchStatus();
  identity = found;
  if (token) sessionStorage.setItem(TOKEN_KEY, token);
  authenticate(token, checkIdentity);
  polling.abort();
  const { signal } = (polling = new AbortController());
  const later = (fn, ms) => sleep(ms, signal).then(() => poll(fn, ms, signal));
  later(() => fetchStatus(signal), isDatabase() ? DATABASE_STATUS_MS : STATUS_MS);
  later(tryHome, STATUS_MS);
  later(checkIdentity, GRANTS_MS);
  onChange();
}

async function end() {
  const reason = hasToken() ? "Your access token is no longer valid. Sign in again to continue." : undefined;
  polling.abort();
  sessionStorage.removeItem(TOKEN_KEY);
  authenticate(null, () => {});
  isTokenOptional = Boolean(reason) && (await get("/v1/me", null, { timeoutMs: STATUS_TIMEOUT_MS }).then(Boolean, () => false));
  identity = status = statusError = null;
  onChange(reason);
}

async function fetchStatus(signal) {
  const wasReadOnly = isReadOnly();
  const mayBeDatabase = isDatabase() || connection().home === null;
  // The server must give up on a hanging database before the browser gives up on the server.
  const headers = mayBeDatabase ? { "x-request-timeout": STATUS_TIMEOUT_MS - 500 } : {};
  try {
    const ask = async () => {
      const found = await get("/v1/cluster", null, { headers, signal, timeoutMs: STATUS_TIMEOUT_MS });
      await learnMembers(found, currentBase());
      return found;
    };
    const [found, base] = [await ask(), currentBase()];
    if (isOutside(found) && (await failOver(base)) && currentBase() === base) await findInsider(found, signal);
    const newest = isOutside(found) && currentBase() !== base ? await ask() : found;
    signal?.throwIfAborted();
    status = newest;
    statusError = null;
  } catch (error) {
    hasPollFailed = true;
    if (isDatabase() ? error.status >= 500 : mayBeDatabase && error.code === "unavailable") {
      statusError = error;
      if (status) updates.dispatchEvent(new Event("status"));
    }
    throw error;
  }
  assignColors(colors, status.nodes.map((node) => node.id));
  updates.dispatchEvent(new Event("status"));
  if (hasPollFailed) updates.dispatchEvent(new Event("available"));
  hasPollFailed = false;
  if (identity && wasReadOnly !== isReadOnly()) onRights(); // the server has restarted with other options
}

/** Whether the responding node has not joined, or may already have been removed. */
function isOutside({ joined, node, nodes }) {
  return joined === false || nodes.find(({ id }) => id === node)?.conditions?.some(({ kind }) => kind === "drained");
}

/** While a partition has no leader, no member is ready. Only a member's status then tells whether it knows the cluster. */
async function findInsider({ node: outsider, nodes }, signal) {
  const ask = async ({ id }) => {
    if (isOutside(await get("/v1/cluster", null, { node: id, signal, timeoutMs: STATUS_TIMEOUT_MS }))) throw new Error(`${id} is outside`);
    return id;
  };
  await Promise.any(nodes.filter(({ id }) => id !== outsider).map(ask)).then(continueThrough, () => {});
}

let isChecking = false;

/** A 401 can also mean that a grant was revoked during the request, so only `/v1/me` ends a session. */
async function checkIdentity() {
  if (isChecking || !identity) return;
  isChecking = true;
  try {
    const found = await get("/v1/me", null, { signal: polling.signal });
    if (JSON.stringify(found) === JSON.stringify(identity)) return;
    identity = found;
    onRights();
  } catch (error) {
    if (error.status === 401) await end();
  } finally {
    isChecking = false;
  }
}
