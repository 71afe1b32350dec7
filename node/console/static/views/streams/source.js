/**
 * Reads a stream, a tag or a partition. Each numbers its events from 1 without gaps, and its timestamps never
 * decrease, so one implementation pages through all three.
 */
import { request } from "../../lib/api.js";
import { readablePrefix } from "./grants.js";
import { parseEvents } from "./json.js";

export const PAGE_EVENTS = 50;
/** A node scans a bounded range for a filtered read. One page joins at most this many reads. */
export const READS_PER_PAGE = 8;
/** A page joins no further read once its responses are this long. */
export const PAGE_CHARACTERS = 1_000_000;

const KINDS = {
  stream: { title: "Stream", unit: "version", number: "version", newest: "current_version" },
  tag: { title: "Tag", unit: "number", number: "tag_number", newest: "last_number" },
  partition: { title: "Partition", unit: "position", number: "position", newest: "last_position" },
};

/**
 * @typedef {object} Read
 * @property {number} [from]
 * @property {boolean} [backward]
 * @property {number} limit
 * @property {string[]} [types]
 * @property {string} [since] Only for a partition.
 * @property {string} [until] Only for a stream or a partition.
 */

export class Source {
  /**
   * @param {"stream"|"tag"|"partition"} kind
   * @param {string} id
   * @param {string} [prefix] Restricts a partition to the streams with this prefix.
   */
  constructor(kind, id, prefix = "") {
    Object.assign(this, { kind, id, prefix, readable: readablePrefix(prefix), title: KINDS[kind].title, unit: KINDS[kind].unit });
  }

  /** An event's version, tag number or position. */
  numberOf(event) {
    return event[KINDS[this.kind].number];
  }

  /**
   * The path and query of a read. Names go in the query, because a path cannot carry `.` and `..`.
   * @param {Read} read
   */
  locate({ from, backward, limit, types = [], since, until }) {
    const isPartition = this.kind === "partition";
    const query = {
      ...(isPartition ? { prefix: this.readable, since, until } : { id: this.id, as_of: until }),
      from,
      direction: backward && "backward",
      limit,
      type: types,
    };
    return {
      path: `/v1/${this.kind}s/${isPartition ? encodeURIComponent(this.id) : "-"}/events`,
      query: Object.fromEntries(Object.entries(query).filter(([, value]) => value)),
    };
  }

  /**
   * One read. `next` is null at the end, and `size` is the length of the response.
   * @param {Read} read
   */
  async read(read, signal) {
    const { path, query } = this.locate(read);
    const text = await (await request("GET", path, { query, signal })).text();
    const page = parseEvents(text);
    const newest = page[KINDS[this.kind].newest];
    return {
      events: page.events,
      next: page.next_from > newest ? null : page.next_from,
      deleted: page.deleted ?? 0,
      oldest: page.first_version ?? 1,
      newest,
      partition: page.partition,
      size: text.length,
    };
  }

  /** The event with this number, or undefined if it is deleted. */
  async event(number, signal) {
    const { events } = await this.read({ from: number, limit: 1 }, signal);
    return events.find((event) => this.numberOf(event) === number);
  }

  /**
   * One page: up to `PAGE_EVENTS` events in the order read, and the number `next` at which reading continues,
   * or null. `start` is the first number examined, and `read` is one request for the same events, if any.
   * @param {Omit<Read, "limit">} wanted With any `since` and `until`.
   */
  async page({ from, backward, types, since, until }, signal) {
    const filter = this.kind === "partition" ? { types, since, until } : { types };
    const low = since && !filter.since ? (await this.#lastUntil(since, false, signal)) + 1 : 1;
    const high = until && !filter.until ? await this.#lastUntil(until, true, signal) : Infinity;
    const inRange = (number) => number !== null && number >= low && number <= high;
    const start = backward ? Math.min(from ?? high, high) : Math.max(from ?? low, low);
    const first = { ...filter, backward, from: Number.isFinite(start) ? start : undefined };

    const page = { events: [], deleted: 0, next: first.from, size: 0 };
    for (let reads = 0; reads < READS_PER_PAGE; reads += 1) {
      const room = Math.max(1, backward ? (page.next ?? Infinity) - low + 1 : high - page.next + 1);
      const limit = Math.min(PAGE_EVENTS - page.events.length, room);
      const found = await this.read({ ...first, from: page.next, limit }, signal);
      Object.assign(page, found, {
        events: [...page.events, ...found.events.filter((event) => inRange(this.numberOf(event)))],
        deleted: page.deleted + found.deleted,
        next: inRange(found.next) ? found.next : null,
        size: page.size + found.size,
      });
      if (page.next === null || page.events.length === PAGE_EVENTS || page.size > PAGE_CHARACTERS) break;
    }
    const endsAtTime = page.next === null && (low > 1 || high < Infinity);
    const limit = endsAtTime ? page.events.length : PAGE_EVENTS;
    return {
      ...page,
      low: Math.max(low, page.oldest),
      high: Math.min(high, page.newest),
      start: backward ? Math.min(start, page.newest) : start,
      read: limit ? { ...first, limit } : null,
    };
  }

  /** The number of the last event of a stream or tag before `time`, or also at it; 0 if there is none. */
  async #lastUntil(time, inclusive, signal) {
    const bound = microseconds(time) - (inclusive ? 0 : 1);
    if (this.kind === "stream") {
      const until = timeText(Math.max(bound, 0));
      return (await this.read({ backward: true, limit: 1, until }, signal)).events[0]?.version ?? 0;
    }
    // A read of a tag has no time parameter: search by bisection.
    let low = 0;
    let high = (await this.read({ backward: true, limit: 1 }, signal)).newest;
    while (low < high) {
      const middle = Math.ceil((low + high) / 2);
      let found = { events: [], next: middle };
      while (!found.events.length && found.next !== null && found.next <= high) {
        found = await this.read({ from: found.next, limit: 1 }, signal); // passes over deleted events
      }
      const [event] = found.events;
      if (event && microseconds(event.timestamp) <= bound) low = Math.min(event.tag_number, high);
      else high = middle - 1;
    }
    return low;
  }
}

/** An RFC 3339 time as microseconds since 1970. `Date` keeps only milliseconds. */
function microseconds(time) {
  return Date.parse(time) * 1000 + Number((/\.\d{3}(\d{1,3})/.exec(time)?.[1] ?? "").padEnd(3, "0"));
}

function timeText(us) {
  return new Date(Math.floor(us / 1000)).toISOString().replace("Z", `${String(us % 1000).padStart(3, "0")}Z`);
}
