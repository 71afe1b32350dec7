/**
 * Tells a view which of its rows were erased or deleted since it got them, also while it is paused or not live.
 *
 * @typedef {object} Shown A row of the view.
 * @property {Element} element
 * @property {string} stream
 * @property {number} version
 * @property {string} timestamp
 * @property {number} partition
 * @property {number} number Its number in the view's source.
 * @property {function(object=)} erase Removes its data. `recheck` passes the erased event.
 * @property {function()} remove
 */
import { stream } from "../../lib/api.js";
import { poll, sleep } from "../../lib/poll.js";
import { BATCH_MS, CHARACTERS_PER_MS, isTemporary, LIVE_ROWS } from "./follow.js";
import { canRead } from "./grants.js";
import { Source } from "./source.js";

/** The time between two checks of what is not live. */
const RECHECK_MS = 5000;
/** The least time between two reads of one check. */
const READ_MS = 100;
/** A filter by this type selects only notices. */
const NOTICE_TYPE = "$EventsErased";

/**
 * Reads the rows of a stream, tag or partition again and again. A grant on a single stream or tag does not
 * cover a subscription to notices.
 * @param {Source} source
 * @param {function(): Shown[]} shown Returns the rows, newest first.
 */
export function recheckRows(source, types, shown, closed) {
  return repeat((signal) => recheck(source, types, shown(), signal), BATCH_MS, closed);
}

/**
 * Like `recheckRows`, for the rows of a page that has just been read.
 * @param {?Source} source Null for the events of many streams, which are read stream by stream.
 * @param {Shown[]} rows
 */
export async function recheckPage(source, types, rows, closed) {
  await sleep(RECHECK_MS, closed);
  const newestFirst = rows.toSorted((a, b) => b.number - a.number);
  const parts = source ? [[source, newestFirst]] : [...Map.groupBy(newestFirst, (row) => row.stream)].map(([id, own]) => [new Source("stream", id), own]);
  return repeat(async (signal) => {
    for (const [origin, own] of parts) {
      if (canRead(origin)) await recheck(origin, types, own.filter((row) => row.element.isConnected), signal);
    }
  }, RECHECK_MS, closed);
}

/** Calls `check` until it fails for good. */
function repeat(check, ms, closed) {
  const failed = new AbortController();
  const signal = AbortSignal.any([closed, failed.signal]);
  return poll(() => check(signal).catch((error) => {
    if (!isTemporary(error)) failed.abort();
    throw error;
  }), ms, signal);
}

async function recheck(source, types, rows, signal) {
  while (rows.length > 0) {
    const read = { from: rows[0].number, backward: true, limit: rows.length, types };
    const page = await source.read(read, signal).catch(asEmptyPage);
    const stored = new Map(page.events.map((event) => [source.numberOf(event), event]));
    const next = page.next ?? 0;
    for (const row of rows.filter(({ number }) => number > next)) {
      const event = stored.get(row.number);
      if (!event) row.remove();
      else if (event.erased) row.erase(event);
    }
    rows = rows.filter(({ number }) => number <= next);
    await sleep(Math.max(READ_MS, page.size / CHARACTERS_PER_MS), signal);
  }
}

function asEmptyPage(error) {
  if (["not_found", "stream_deleted"].includes(error.code)) return { events: [], next: null, size: 0 };
  throw error;
}

/**
 * Follows the notices of the streams with a prefix, in batches as their events are followed.
 * @param {function(): Shown[]} shown
 * @returns `start(cursor)` begins, unless it has begun. `check(row)` is for a new row, whose notice may have
 *   overtaken it.
 */
export function noticeFollower(prefix, shown, closed) {
  const recent = new Map();
  const ended = new AbortController();
  const signal = AbortSignal.any([closed, ended.signal]);
  let after = null;

  function check(row) {
    const { first_version: first = 1, erased = [] } = recent.get(row.stream) ?? {};
    if (row.version < first) row.remove();
    else if (erased.some(([low, high]) => low <= row.version && row.version <= high)) row.erase();
  }

  async function receive() {
    const caughtUp = new AbortController();
    const onMessage = ({ event: kind, id, data }) => {
      after = id;
      if (kind === "caught-up") caughtUp.abort();
      if (kind !== "event") return;
      const { data: command, metadata: state } = JSON.parse(data);
      recent.delete(command.stream);
      recent.set(command.stream, state);
      shown().filter((row) => row.stream === command.stream).forEach(check);
      if (recent.size > LIVE_ROWS) recent.delete(recent.keys().next().value);
    };
    const query = { ...(prefix && { prefix }), type: NOTICE_TYPE, notices: true, after };
    await stream("/v1/subscribe", query, { signal: AbortSignal.any([signal, caughtUp.signal]), onMessage });
    if (!caughtUp.signal.aborted) ended.abort();
  }

  function start(cursor) {
    if (after !== null) return;
    after = cursor;
    poll(receive, BATCH_MS, signal);
  }

  return { start, check };
}
