/** Reads as async iterators, which fetch one page at a time. */

import { findCursorAfter, leftAt, logCursorBefore } from "./cursors.js";
import { type CallOptions, EventsDeletedError, invalid, NotFoundError } from "./errors.js";
import {
  decodeEvent,
  type EventFilter,
  type EventType,
  encodeTime,
  prefixes,
  type Query,
  type RecordedEvent,
  type Time,
  type TypeFilter,
} from "./events.js";
import { stringifyJson } from "./json.js";
import { CALL, checkSelection, type Keys } from "./options.js";
import type { QueryOf, Schemas } from "./routes.js";
import { positive, type Transport } from "./transport.js";

export interface PageOptions<Cursor> extends CallOptions {
  /** Where to start: a version, a tag number, or the `cursor` of an earlier reader with the same filter. */
  from?: Cursor | undefined;
  direction?: "forward" | "backward" | undefined;
  /** The most events to return. By default, all. */
  limit?: number | undefined;
  /** The most events in one request. The default is 1000. */
  pageSize?: number | undefined;
}

export interface ConsistencyOptions extends CallOptions {
  /** `"linearizable"`, the default, sees every acknowledged append. `"local"` can be stale. */
  consistency?: "linearizable" | "local" | undefined;
  /** With `"local"`, wait for the write that returned this consistency token. */
  token?: string | undefined;
}

interface TimeRange {
  since?: Time | undefined;
  until?: Time | undefined;
}

export interface ReadStreamOptions extends PageOptions<number>, TypeFilter, ConsistencyOptions {
  /** Only events up to this time. */
  asOf?: Time | undefined;
}

export interface ReadTagOptions extends PageOptions<number>, TypeFilter, ConsistencyOptions {
  /** Only events that match. It replaces `types` and `notTypes`. `[{}]` matches every event. */
  query?: Query;
}

export interface ReadAllOptions extends PageOptions<string>, EventFilter, TimeRange {}

export interface FindOptions extends PageOptions<string>, TypeFilter, TimeRange {
  /** Search only the streams with this tag. */
  tag?: string;
  consistency?: ConsistencyOptions["consistency"];
}

export const CONSISTENCY: Keys<ConsistencyOptions> = { consistency: true, token: true, ...CALL };
const PAGE = {
  types: true,
  notTypes: true,
  from: true,
  direction: true,
  limit: true,
  pageSize: true,
  ...CALL,
} as const;
const READ_STREAM: Keys<ReadStreamOptions> = { asOf: true, ...PAGE, ...CONSISTENCY };
const READ_TAG: Keys<ReadTagOptions> = { query: true, ...PAGE, ...CONSISTENCY };
const READ_ALL: Keys<ReadAllOptions> = { prefix: true, since: true, until: true, ...PAGE };
const FIND: Keys<FindOptions> = { tag: true, since: true, until: true, consistency: true, ...PAGE };

type Stored = Schemas["StoredEvent"];

interface Page<Cursor> {
  events: Stored[];
  next_from: Cursor | null;
  beginning?: Cursor;
  is_last?: boolean;
  deleted?: number;
  restricted?: boolean;
}

type FetchPage<Cursor> = (from: Cursor | undefined, limit: number) => Promise<Page<Cursor>>;

/** The cursor after the first `count` events of a page, at least one. */
type CursorIn<Cursor> = (page: Page<Cursor>, count: number) => Cursor;

/** The events of a read. It sends no request until it is iterated, and returns its events once. */
export class Reader<E extends EventType, Cursor> implements AsyncIterable<RecordedEvent<E>> {
  /** Whether the read has reached the end. */
  done = false;
  /** How many deleted events the read has passed over. */
  deleted = 0;
  /** Whether `find` left out streams that the user may not read. */
  restricted = false;
  readonly #fetchPage: FetchPage<Cursor>;
  readonly #cursorIn: CursorIn<Cursor>;
  readonly #signal: AbortSignal | undefined;
  readonly #pageSize: number;
  /** The page that was read `from` a cursor, how many of its events are delivered, and what `limit` leaves. */
  #at: { from: Cursor | undefined; page: Page<Cursor>; count: number; remaining: number };
  /** Makes the error for a loop that was left from its body. */
  #left: (() => Error) | undefined;
  #isUsedUp = false;

  constructor(
    { from, limit = Infinity, pageSize = 1000, signal }: PageOptions<Cursor>,
    fetchPage: FetchPage<Cursor>,
    cursorIn: CursorIn<Cursor>,
  ) {
    this.#fetchPage = fetchPage;
    this.#cursorIn = cursorIn;
    this.#signal = signal;
    this.#pageSize = positive("pageSize", pageSize);
    const remaining = limit === 0 ? 0 : positive("limit", limit);
    this.#at = { from, page: { events: [], next_from: null }, count: 0, remaining };
  }

  /**
   * The `from` that continues after the events so far. It throws once a loop was left from its body, by `break`,
   * `return` or an exception, and so does a second loop.
   */
  get cursor(): Cursor | undefined {
    if (this.#left) throw this.#left();
    return this.#cursorAfter(this.#at.count);
  }

  #cursorAfter(count: number): Cursor | undefined {
    const { from, page } = this.#at;
    if (count === page.events.length && page.next_from !== null) return page.next_from;
    return count === 0 ? from : this.#cursorIn(page, count);
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<RecordedEvent<E>, void, undefined> {
    if (this.#left) throw this.#left();
    if (this.#isUsedUp) throw invalid("this reader has returned its events; start a new read");
    let inBody: Stored | undefined;
    try {
      while (!this.done && this.#at.remaining > 0) {
        this.#signal?.throwIfAborted();
        if (this.#at.count === this.#at.page.events.length) await this.#nextPage();
        const at = this.#at;
        const { events, next_from, is_last } = at.page;
        const event = events[at.count];
        if (event) {
          at.count++;
          at.remaining--;
        }
        if (at.count === events.length) this.done = is_last ?? next_from === null;
        inBody = event;
        if (event) yield decodeEvent<E>(event);
        inBody = undefined;
      }
      this.#isUsedUp = true;
    } finally {
      const [event, { count }] = [inBody, this.#at];
      if (event) this.#left = () => leftAt(event, this.#cursorAfter(count - 1), this.#cursorAfter(count));
    }
  }

  async #nextPage(): Promise<void> {
    const [from, { remaining }] = [this.cursor, this.#at];
    const page = await this.#fetchPage(from, Math.min(this.#pageSize, remaining));
    this.#at = { from, page, count: 0, remaining };
    this.deleted += page.deleted ?? 0;
    this.restricted ||= page.restricted ?? false;
  }

  /** Collects the remaining events. If that fails, the cursor stays where it was. */
  async toArray(): Promise<RecordedEvent<E>[]> {
    const [at, deleted] = [{ ...this.#at }, this.deleted];
    try {
      return await Array.fromAsync(this);
    } catch (error) {
      [this.#at, this.deleted] = [at, deleted];
      throw error;
    }
  }
}

/** The events of a tag. */
export interface TagReader<E extends EventType> extends Reader<E, number> {
  /** The `after` of a condition that is based on these events. It throws until a forward read is `done`. */
  lastNumber(): number;
  /** The `history` of that condition. Only a read with a `query` has one, from its first page on. */
  history(): number | undefined;
}

export function readStream<E extends EventType>(
  transport: Transport,
  stream: string,
  options: ReadStreamOptions,
) {
  checkSelection("readStream", options, READ_STREAM);
  const { consistency, token, asOf } = options;
  const step = stepOf(options);
  const overtaken = () => {
    const message = `events of stream ${JSON.stringify(stream)} were deleted during the read; read it again`;
    return new EventsDeletedError("events_deleted", message, { stream });
  };
  let firstVersion: number | undefined;
  const fetchPage: FetchPage<number> = async (from, limit) => {
    const query: QueryOf<"GET /v1/streams/{stream}/events"> = {
      ...selection(options),
      from,
      limit,
      consistency,
      token,
      as_of: encodeTime(asOf),
    };
    const page = await transport
      .request("GET /v1/streams/{stream}/events", { path: { stream }, query }, options)
      .catch((error: unknown) => {
        throw error instanceof NotFoundError && firstVersion !== undefined ? overtaken() : error;
      });
    const lowestWanted = step > 0 ? (from ?? firstVersion) : firstVersion;
    if (firstVersion !== undefined && page.first_version > (lowestWanted ?? 0)) throw overtaken();
    firstVersion ??= page.first_version;
    return page;
  };
  return new Reader<E, number>(
    options,
    fetchPage,
    afterEvent((event) => event.version + step),
  );
}

export function readTag<E extends EventType>(transport: Transport, tag: string, options: ReadTagOptions) {
  checkSelection("readTag", options, READ_TAG);
  const { consistency, token } = options;
  const step = stepOf(options);
  const query = options.query && stringifyJson(options.query);
  let covered = 0;
  let history: number | undefined;
  const fetchPage: FetchPage<number> = async (from, limit) => {
    const page = await transport.request(
      "GET /v1/tags/{tag}/events",
      { path: { tag }, query: { ...selection(options), from, limit, consistency, token, query } },
      options,
    );
    covered = page.last_number;
    history ??= page.history;
    return page;
  };
  const reader = new Reader<E, number>(
    options,
    fetchPage,
    afterEvent((event) => (event.tag_number ?? 0) + step),
  );
  const lastNumber = () => {
    if (!reader.done || step < 0) throw invalid("lastNumber() needs a forward read that has reached the end");
    return covered;
  };
  return Object.assign(reader, { lastNumber, history: () => history });
}

export function readAll<E extends EventType>(transport: Transport, options: ReadAllOptions) {
  checkSelection("readAll", options, READ_ALL);
  const [prefix, since, until] = [prefixes(options), encodeTime(options.since), encodeTime(options.until)];
  return new Reader<E, string>(
    options,
    (from, limit) =>
      transport.request(
        "GET /v1/log",
        { query: { ...selection(options), from, limit, prefix, since, until } },
        options,
      ),
    (page, count) =>
      logCursorBefore(page.next_from ?? page.beginning, page.events.slice(count), stepOf(options)),
  );
}

export function find<E extends EventType>(transport: Transport, label: string[], options: FindOptions) {
  checkSelection("find", options, FIND);
  const { tag, consistency } = options;
  const [since, until] = [encodeTime(options.since), encodeTime(options.until)];
  return new Reader<E, string>(
    options,
    (from, limit) =>
      transport.request(
        "GET /v1/events",
        { query: { ...selection(options), from, limit, label, tag, consistency, since, until } },
        options,
      ),
    afterEvent((event) =>
      findCursorAfter(event, tag === undefined ? event.position : (event.tag_number ?? 0), stepOf(options)),
    ),
  );
}

function afterEvent<Cursor>(cursorAfter: (event: Stored) => Cursor): CursorIn<Cursor> {
  return ({ events }, count) => cursorAfter(events[count - 1] as Stored);
}

function stepOf({ direction }: PageOptions<unknown>): 1 | -1 {
  return direction === "backward" ? -1 : 1;
}

function selection({ direction, types, notTypes }: PageOptions<unknown> & TypeFilter) {
  return { direction, type: types, not_type: notTypes } satisfies QueryOf<"GET /v1/log">;
}
