/** The client of the HTTP API. It adds the access token, and continues through another member if a node fails. */

import { baseOf, connection, currentBase, failOver, responded, whileInUse } from "./connection.js";
import { sleep } from "./poll.js";
import { search } from "./router.js";

/** Longer than a node's own timeout. The session's short status requests detect a node that hangs. */
const TIMEOUT_MS = 65_000;
const MEMBER_TIMEOUT_MS = 5000;
const READ_ATTEMPTS = 3;
/** A node sends a subscription's cursor at least every 15 seconds. */
const SILENCE_MS = 35_000;
const RECONNECT_MS = 500;
const RECONNECT_MS_MAX = 4000;
/** The reasons for the end of a subscription that a new attempt can overcome. */
const TEMPORARY = new Set([
  "unreachable", "unavailable", "no_owner", "no_majority", "queue_full", "overloaded", "shutting_down",
]);

let token = null;
let onUnauthorized = () => {};

/** An error response. If no node responded, `status` is 0 and `code` is "unreachable". */
export class ApiError extends Error {
  name = "ApiError";

  /** @param {Object} details The body of the response: `error`, `message`, `definite` and further fields. */
  constructor(status, details) {
    super(details.message);
    Object.assign(this, { status, code: details.error, details });
  }
}

/** Send this token (or none) from now on, and call `onRejected` after each 401 of the node in use. */
export function authenticate(newToken, onRejected) {
  [token, onUnauthorized] = [newToken, onRejected];
}

/** The URL of the node in use, without a trailing slash. */
export function baseUrl() {
  return currentBase().slice(0, -1);
}

/** The parsed response to a GET. Integers above 2**53 are rounded: read event data with `request`. */
export async function get(path, query, options) {
  return send("GET", path, { ...options, query });
}

/** The parsed response to a request. */
export async function send(method, path, options) {
  const text = await (await request(method, path, options)).text();
  return text ? JSON.parse(text) : null;
}

/**
 * Send a request and return its complete Response. Throws an ApiError unless the status is 2xx.
 * A read that gets no response is repeated on another member. A write is never repeated.
 * @param {Object} options `query`, `body` (an object, or JSON text), `headers`, `signal`, `timeoutMs`, and
 *   `node`: the id of the only member to ask.
 */
export async function request(method, path, options = {}) {
  if (options.node != null) return requestMember(method, path, options);
  const isRead = method === "GET";
  for (let attempt = 1; ; attempt++) {
    const base = currentBase();
    try {
      const signals = [AbortSignal.timeout(options.timeoutMs ?? TIMEOUT_MS), isRead && whileInUse()];
      return await complete(await open(base, method, path, options, signals));
    } catch (error) {
      options.signal?.throwIfAborted();
      if (error.status === 401) onUnauthorized();
      if (error instanceof ApiError) throw error;
      const found = await failOver(base);
      options.signal?.throwIfAborted();
      if (!isRead || !found || attempt === READ_ATTEMPTS) throw unreachable(method, found ? "The node" : null);
    }
  }
}

async function requestMember(method, path, options) {
  const base = baseOf(options.node);
  if (!base) throw unreachable("GET", `Node ${options.node}`);
  if (connection().unnamed.includes(options.node)) {
    throw new ApiError(0, { error: "needs_reload", definite: true, message: `Reload the page, so that it can reach ${options.node}.` });
  }
  const timeoutMs = options.timeoutMs ?? (method === "GET" ? MEMBER_TIMEOUT_MS : TIMEOUT_MS);
  try {
    return await complete(await open(base, method, path, options, [AbortSignal.timeout(timeoutMs)]));
  } catch (error) {
    options.signal?.throwIfAborted();
    throw error instanceof ApiError ? error : unreachable(method, `Node ${options.node}`);
  }
}

function unreachable(method, who) {
  const definite = method === "GET";
  const what = connection().home === null ? "The server did not respond." : who ? `${who} did not respond.` : "No node responded.";
  const message = definite ? what : `${what} The request may have taken effect; check before you repeat it.`;
  return new ApiError(0, { error: "unreachable", definite, message });
}

/** Start a request. Throws an ApiError for a node's error response, and any other error if no node responded. */
async function open(base, method, path, { query, body, headers, signal }, signals) {
  const parameters = search(query);
  const response = await fetch(`${base}${path.slice(1)}${parameters && "?"}${parameters}`, {
    method,
    headers: {
      ...(token && { authorization: `Bearer ${token}` }),
      ...(method !== "GET" && body != null && { "content-type": "application/json" }),
      ...(method !== "GET" && { "x-allsource-request-key": crypto.getRandomValues(new Uint32Array(4)).join("-") }),
      ...Object.fromEntries(new Headers(headers)),
    },
    body: body == null || typeof body === "string" ? body : JSON.stringify(body),
    signal: AbortSignal.any([signal, ...signals].filter(Boolean)),
  });
  const { ok, status } = response;
  const details = ok ? null : await response.json().catch(() => null);
  if (status >= 502 && !details?.error) throw new Error("a proxy could not reach the node");
  if (details?.error === "shutting_down" && method === "GET") throw new Error("the node is shutting down");
  responded(base);
  if (ok) return response;
  throw new ApiError(status, details?.error ? details : { error: "http_error", message: `HTTP status ${status}.` });
}

/** Receive the whole body, so that a node that fails in the middle of it counts as not responding. */
async function complete(response) {
  const body = await response.arrayBuffer();
  return new Response(body.byteLength ? body : null, response);
}

/**
 * Follow Server-Sent Events until the signal aborts. After an interruption, the subscription resumes on any
 * node after the last complete message, so no event is missing or doubled. The promise never rejects.
 * @param {Object} options
 * @param {function({event: string, id: string, data: string})} options.onMessage `data` is unparsed JSON text.
 * @param {function(string, ApiError=)} options.onState Gets "connecting", "live", "reconnecting", or "failed"
 *   with the error that has ended the subscription for good.
 */
export async function stream(path, query, { signal, onMessage, onState = () => {} }) {
  const parameters = new URLSearchParams(search(query));
  let delay = RECONNECT_MS;
  onState("connecting");
  while (!signal?.aborted) {
    const base = currentBase();
    const attempt = new AbortController();
    let watchdog;
    const heard = () => {
      clearTimeout(watchdog);
      watchdog = setTimeout(() => attempt.abort(), SILENCE_MS);
    };
    try {
      heard();
      const response = await open(base, "GET", path, { query: parameters, signal }, [attempt.signal, whileInUse()]);
      onState("live");
      for await (const message of messages(response.body, heard)) {
        if (signal?.aborted) return;
        if (message.id) parameters.set("after", message.id);
        if (message.event === "end") throw new ApiError(response.status, JSON.parse(message.data));
        if (message.data == null) continue;
        delay = RECONNECT_MS;
        try {
          onMessage(message);
        } catch (error) {
          reportError(error);
        }
      }
    } catch (error) {
      if (signal?.aborted) return;
      if (error.status === 401) onUnauthorized();
      if (!(error instanceof ApiError)) await failOver(base);
      else if (error.code === "needs_nodes" || (error.status < 500 && !TEMPORARY.has(error.code))) return onState("failed", error);
    } finally {
      clearTimeout(watchdog);
      attempt.abort();
    }
    if (signal?.aborted) return;
    onState("reconnecting");
    if (base === currentBase()) await sleep(delay, signal);
    delay = Math.min(2 * delay, RECONNECT_MS_MAX);
  }
}

/** The complete messages in a node's event stream, in which each field is one line. */
async function* messages(body, onChunk) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let message = {};
  let partial = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    onChunk();
    const lines = chunk.value.split("\n");
    lines[0] = partial + lines[0];
    partial = lines.pop();
    for (const line of lines) {
      if (line) {
        const colon = line.indexOf(": ");
        message[line.slice(0, colon)] = line.slice(colon + 2);
      } else {
        yield message;
        message = {};
      }
    }
  }
}
