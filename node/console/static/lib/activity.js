/** Keeps the cluster's history up to date while a view shows it. The history outlives the view. */

import { get } from "./api.js";
import { h } from "./dom.js";
import { merged, unseenMs } from "./history.js";
import { poll } from "./poll.js";
import { href } from "./router.js";
import { cluster, me } from "./session.js";

const PATH = "/v1/cluster/activity";
const TIMEOUT_MS = 3000;
/** A node's history is at least this long unless the node has started since. */
const FULL_HISTORY_MS = 14 * 60_000;
const PEERS_ASKED = 4;
const RANGES = new Map([[60, "1 min"], [300, "5 min"], [900, "15 min"], [3600, "1 h"]]);

let history = null;
/** The history belongs to one cluster and to the grants of one user. */
let owner = null;

/**
 * Call `callback(history, error)` at once and after each request, until the signal aborts. The history is null
 * until the first response. The error is that of the latest request, if it failed.
 */
export function followHistory(callback, ms, signal) {
  const refresh = async () => {
    let failure = null;
    try {
      const own = await get(PATH, { after: current()?.cursor }, { signal, timeoutMs: TIMEOUT_MS });
      const response = await bestAccount(own, signal);
      signal.throwIfAborted();
      if (current() || response.complete) history = merged(history, response);
    } catch (error) {
      if (error.name !== "ApiError") throw error;
      failure = error;
    }
    callback(history, failure);
  };
  callback(current(), null);
  poll(refresh, ms, signal);
}

function current() {
  const key = JSON.stringify([cluster()?.founding_id, me()]);
  if (key !== owner) [history, owner] = [null, key];
  return history;
}

/** A node that is new, or was restarted or paused, does not know what happened meanwhile. A peer's response may be better. */
async function bestAccount(response, signal) {
  const { nodes, map_version: version } = cluster();
  const isFirstRunOfFounder = version <= 1 && nodes.some((node) => node.id === response.node && node.incarnation === 1);
  const from = current()?.now ?? (isFirstRunOfFounder ? response.since_ms : response.now_ms - FULL_HISTORY_MS);
  if (!unseenMs(response, from)) return response;
  const peers = nodes
    .filter((node) => node.id !== response.node && node.state === "up")
    .sort((a, b) => a.incarnation - b.incarnation)
    .slice(0, PEERS_ASKED);
  const answers = await Promise.allSettled(peers.map(({ id }) => get(PATH, null, { signal, node: id, timeoutMs: TIMEOUT_MS })));
  return [response, ...answers.flatMap(({ value }) => value ?? [])].sort((a, b) => unseenMs(a, from) - unseenMs(b, from))[0];
}

/** The seconds in the URL's parameter `range`, or `fallback` if it is not one of the choices. */
export function rangeOf(params, fallback) {
  const seconds = Number(params.get("range"));
  return RANGES.has(seconds) ? seconds : fallback;
}

/** Links that choose how much of the history the view at `path` shows. */
export function rangePicker(path, chosen) {
  return h("nav", { class: "range-picker", "aria-label": "Time range" },
    [...RANGES].map(([range, label]) =>
      h("a", { href: href(path, { range }), "aria-current": range === chosen ? "true" : null }, label)));
}
