/**
 * Delivers new events to a live view, at a bounded cost for the node however fast they are appended.
 *
 * A follower is a function that runs until its signal aborts. Called again, it continues where it stopped, on
 * any node. When it falls too far behind, it skips ahead and says so.
 *
 * @typedef {object} Sink
 * @property {function(object[])} add Gets events, oldest first.
 * @property {function(number)} deleted Gets the number of events that were deleted before they could be read.
 * @property {function(number=, number=)} skipped Gets the first and last number skipped, if they are known.
 * @property {function(string, Error=)} state Gets "live", "deleted", "reconnecting", or "failed" with the final error.
 * @property {function(string)} passed Gets the cursor of a prefix.
 */
import { stream } from "../../lib/api.js";
import { poll, sleep } from "../../lib/poll.js";
import { isDatabase } from "../../lib/session.js";
import { parseEvents } from "./json.js";
import { PAGE_EVENTS } from "./source.js";

/** The most rows in a live view. */
export const LIVE_ROWS = 500;
const POLL_MS = 500;
/** After a large response, a follower waits so long that it averages this many characters per millisecond. */
export const CHARACTERS_PER_MS = 500;
export const BATCH_MS = 1500;
/** A prefix with more events than this in one batch is skipped ahead, after a rest. */
const BATCH_EVENTS_MAX = 2 * LIVE_ROWS;
const BATCH_CHARACTERS_MAX = 4_000_000;
const FLOOD_REST_MS = 10_000;

/**
 * Follows a stream, tag or partition: its newest page, and then a read from the next number twice a second.
 * The numbers have no gaps, so no event can be missing or doubled.
 * @param {import("./source.js").Source} source
 * @param {Sink} sink
 */
export function sourceFollower(source, types, sink) {
  let next = null;

  async function advance(signal) {
    const isFirst = next === null;
    const read = isFirst ? { backward: true, limit: PAGE_EVENTS } : { from: next, limit: LIVE_ROWS };
    const page = await source.read({ ...read, types }, signal).catch(asEmptyPage);
    signal.throwIfAborted();
    if (!isFirst && page.newest < next - 1) throw restored();
    if (page.deleted) sink.deleted(page.deleted);
    sink.add(isFirst ? page.events.reverse() : page.events);
    next = isFirst ? page.newest + 1 : (page.next ?? page.newest + 1);
    const lowest = page.newest - LIVE_ROWS + 1;
    if (lowest - next > LIVE_ROWS) {
      sink.skipped(next, lowest - 1);
      next = lowest;
    }
    return page;
  }

  /** A stream that does not exist, or is deleted, can still get events. */
  function asEmptyPage(error) {
    if (error.code !== "not_found") throw error;
    const newest = error.details.deleted_at ?? 0;
    return { events: [], next: null, newest, deleted: Math.max(0, newest + 1 - (next ?? 1)), size: 0, isDeleted: newest > 0 };
  }

  return (paused) => {
    const failed = new AbortController();
    const signal = AbortSignal.any([paused, failed.signal]);
    return poll(async () => {
      try {
        const { size, isDeleted } = await advance(signal);
        sink.state(isDeleted ? "deleted" : "live");
        await sleep(size / CHARACTERS_PER_MS - POLL_MS, signal);
      } catch (error) {
        if (signal.aborted) return;
        if (!isTemporary(error)) failed.abort();
        sink.state(isTemporary(error) ? "reconnecting" : "failed", error);
      }
    }, POLL_MS, signal);
  };
}

/** Whether a read that has failed may succeed later. */
export function isTemporary(error) {
  return error.status === 0 || error.status === 429 || error.status >= 500 || error instanceof TypeError;
}

function restored() {
  return new Error(`Events that this view has shown no longer exist: the ${isDatabase() ? "database" : "cluster"} was restored or created again.`);
}

/**
 * Follows all streams with a prefix, from now on. For each batch it subscribes after its cursor, and disconnects
 * when it has caught up. A subscription that stays open would cost the node a read for every single append.
 * @param {{prefix?: string, type: string[]}} selection
 * @param {Sink} sink
 */
export function prefixFollower(selection, sink) {
  let cursor = null;

  /** Receive one batch. Resolves to the time to wait before the next one; to null if there is no next one. */
  async function receive(signal) {
    const connection = new AbortController();
    let [events, characters, restMs] = [0, 0, null];
    const onMessage = ({ event: kind, id, data }) => {
      cursor = id;
      sink.passed(id);
      sink.state("live");
      if (kind === "deleted") sink.deleted(JSON.parse(data).count);
      if (kind === "event") {
        events += 1;
        characters += data.length;
        sink.add([parseEvents(data)]);
      }
      const isFlood = events > BATCH_EVENTS_MAX || characters > BATCH_CHARACTERS_MAX;
      if (isFlood) {
        cursor = null;
        sink.skipped();
      }
      if (isFlood || kind === "caught-up") {
        restMs = isFlood ? FLOOD_REST_MS : BATCH_MS;
        connection.abort();
      }
    };
    const onState = (state, error) => ["reconnecting", "failed"].includes(state) && sink.state(state, error);
    const query = { ...selection, ...(cursor ? { after: cursor } : { from: "end" }) };
    await stream("/v1/subscribe", query, { signal: AbortSignal.any([signal, connection.signal]), onMessage, onState });
    return restMs;
  }

  return (paused) => {
    const ended = new AbortController();
    const signal = AbortSignal.any([paused, ended.signal]);
    return poll(async () => {
      const restMs = await receive(signal);
      if (restMs === null) ended.abort();
      else await sleep(restMs, signal);
    }, 0, signal);
  };
}
