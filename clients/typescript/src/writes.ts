/** Appends and deletions: their options and results, and the requests that carry them. */

import { type CallOptions, invalid } from "./errors.js";
import { encodeEvent, encodeTime, type NewEvent, type Query, rejectUnknown, type Time } from "./events.js";
import { sendWithinMargin } from "./handlers.js";
import { checkOptions } from "./options.js";
import type { Input, Schemas } from "./routes.js";
import type { Transport, Write } from "./transport.js";

export type ExpectedVersion = number | "any" | "no_stream" | "exists";

/** A timer appends its event when it is due. It replaces the stream's pending timer with the same name. */
export type Timer = { name: string; event: NewEvent; labels?: readonly string[] | undefined } & (
  | { due: Time; delayMs?: never }
  | { delayMs: number; due?: never }
);

/** Fails an append if an event under its `{tag}` matches the query, and has a tag number above `after`. */
export interface Condition {
  query: Query;
  after?: number | undefined;
  /** The `history()` of the read. With it, the append also fails if the store was restored since. */
  history?: number | undefined;
}

interface StreamOptions {
  /** The version that the stream must have. The default is `"any"`. */
  expectedVersion?: ExpectedVersion;
  /** The labels that all the events get. */
  labels?: readonly string[] | undefined;
  timers?: readonly Timer[] | undefined;
  /** The names of the stream's timers to cancel. */
  cancelTimers?: readonly string[] | undefined;
}

interface RetryOptions {
  /** With `"data"`, a retry may have other metadata and labels, and the stored ones stay. Default: `"all"`. */
  compare?: "all" | "data" | undefined;
}

export interface AppendOptions extends StreamOptions, RetryOptions, CallOptions {
  failIf?: Condition | undefined;
}

/** One stream's part of `appendMany`. With only an `expectedVersion`, the stream is checked. */
export interface StreamAppend extends StreamOptions {
  stream: string;
  events?: readonly NewEvent[] | undefined;
}

export interface AppendManyOptions extends RetryOptions, CallOptions {
  failIf?: Condition | undefined;
  /** The number that the newest event under the streams' tag must have, or 0 for none. */
  expectedTag?: number;
  /** Marks of the partition to move. */
  marks?: readonly { name: string; position: number; generation?: number | undefined }[] | undefined;
  /** The partition of the marks. It is required if there are no streams. */
  partition?: number | undefined;
}

interface Committed {
  partition: number;
  firstPosition: number;
  lastPosition: number;
  /** A `local` read with this consistency token sees the append, on any node. */
  token: string;
  /** Whether an earlier call had already stored these events. */
  duplicate: boolean;
}

export interface AppendedStream {
  stream: string;
  /** Both versions are 0 if the append only changed timers. */
  firstVersion: number;
  lastVersion: number;
}

export interface AppendResult extends AppendedStream, Committed {}

export interface AppendManyResult extends Committed {
  streams: AppendedStream[];
}

export interface RemoveOptions extends CallOptions {
  expectedVersion?: ExpectedVersion;
}

export interface DeleteOptions extends RemoveOptions {
  /** Reject all later reads and appends. Otherwise an append reopens the stream. */
  forever?: boolean | undefined;
}

export type RemoveResult = Schemas["Removed"];

export async function append(
  transport: Transport,
  stream: string,
  events: readonly NewEvent[],
  options: AppendOptions,
): Promise<AppendResult> {
  const { failIf, compare, signal, timeoutMs, ...ofStream } = checkOptions("append", options);
  const part = encodePart(events, ofStream);
  return sendWithinMargin((from_handler) =>
    transport.write(
      "POST /v1/streams/{stream}/events",
      { path: { stream }, query: { compare, from_handler }, body: { ...part, fail_if: failIf } },
      // A batch has no place for the query.
      compare === undefined && !from_handler
        ? { ...writeOf([part]), stream: String(stream) }
        : writeOf([part]),
      { signal, timeoutMs },
      (result, duplicate) => ({ ...appendedStream(result), ...committed(result, duplicate) }),
    ),
  );
}

export async function appendMany(
  transport: Transport,
  appends: readonly StreamAppend[],
  options: AppendManyOptions,
): Promise<AppendManyResult> {
  const { failIf, compare, expectedTag, marks, partition, signal, timeoutMs, ...others } = checkOptions(
    "appendMany",
    options,
  );
  rejectUnknown("the append", others);
  checkStated(options, "expectedTag", "omit the key");
  const streams = appends.map(({ stream, events = [], ...rest }) => ({
    stream,
    ...encodePart(events, rest),
  }));
  return sendWithinMargin((from_handler) =>
    transport.write(
      "POST /v1/append",
      {
        query: { compare, from_handler },
        body: { streams: orNone(streams), fail_if: failIf, expected_tag: expectedTag, marks, partition },
      },
      writeOf(streams),
      { signal, timeoutMs },
      (result, duplicate) => ({
        streams: result.streams.map(appendedStream),
        ...committed(result, duplicate),
      }),
    ),
  );
}

export async function truncate(transport: Transport, stream: string, before: number, options: RemoveOptions) {
  const body: Input<Schemas["Truncate"]> = {
    before,
    expected_version: expectedIn(checkOptions("truncate", options)),
  };
  return transport.write(
    "POST /v1/streams/{stream}/truncate",
    { path: { stream }, body },
    REMOVAL,
    options,
    same,
  );
}

export async function erase(
  transport: Transport,
  stream: string,
  versions: readonly number[] | "all",
  options: RemoveOptions,
) {
  if (versions !== "all" && !Array.isArray(versions)) throw invalid('versions must be an array, or "all"');
  const body: Input<Schemas["Erase"]> = {
    versions: versions === "all" ? undefined : versions,
    expected_version: expectedIn(checkOptions("erase", options)),
  };
  return transport.write(
    "POST /v1/streams/{stream}/erase",
    { path: { stream }, body },
    REMOVAL,
    options,
    same,
  );
}

export async function deleteStream(transport: Transport, stream: string, given: DeleteOptions) {
  const { forever, ...options } = checkOptions("delete", given);
  return transport.write(
    "DELETE /v1/streams/{stream}",
    { path: { stream }, query: { forever, expected_version: expectedIn(options) } },
    REMOVAL,
    options,
    same,
  );
}

function encodePart(events: readonly NewEvent[], options: StreamOptions) {
  const { expectedVersion, labels, timers = [], cancelTimers, ...others } = options;
  rejectUnknown("the append", others);
  checkStated(options, "expectedVersion", ANY_VERSION);
  return {
    events: orNone(events.map(encodeEvent)),
    expected_version: expectedVersion,
    labels,
    timers: orNone(timers.map(encodeTimer)),
    cancel_timers: cancelTimers,
  } satisfies Input<Schemas["AppendToStream"]>;
}

function encodeTimer({ name, event, labels, due, delayMs, ...others }: Timer) {
  rejectUnknown("a timer", others);
  return { name, event: encodeEvent(event), labels, due: encodeTime(due), delay_ms: delayMs } satisfies Input<
    Schemas["NewTimer"]
  >;
}

function writeOf(parts: readonly ReturnType<typeof encodePart>[]): Write {
  const events = parts.flatMap((part) => [
    ...(part.events ?? []),
    ...(part.timers ?? []).map((t) => t.event),
  ]);
  const hasEvents = parts.some((part) => part.events !== undefined);
  const isConditional = parts.some(
    ({ expected_version: expected, cancel_timers: cancelled }) =>
      cancelled?.length || (expected && expected !== "any" && expected !== "no_stream"),
  );
  return { eventIds: events.map((event) => event.id), hasEvents, isConditional };
}

/** A node recognizes a repeated removal by its request key. */
const REMOVAL: Write = { eventIds: [], hasEvents: false };

const ANY_VERSION = 'pass "any"';

function expectedIn(options: RemoveOptions) {
  const { expectedVersion, signal, timeoutMs, ...others } = options;
  rejectUnknown("the removal", others);
  checkStated(options, "expectedVersion", ANY_VERSION);
  return expectedVersion;
}

/** A missing value, such as that of a misspelled property, must not turn a check off. */
function checkStated<T extends object>(options: T, key: keyof T & string, remedy: string): void {
  if (key in options && (options[key] ?? undefined) === undefined) {
    throw invalid(`${key} is ${options[key]}; to write without that check, ${remedy}`);
  }
}

function appendedStream(part: Schemas["AppendedPart"]): AppendedStream {
  return { stream: part.stream, firstVersion: part.first_version, lastVersion: part.last_version };
}

function committed(result: Omit<Schemas["Appended"], "streams">, duplicate: boolean): Committed {
  const { partition, first_position: firstPosition, last_position: lastPosition, token } = result;
  return { partition, firstPosition, lastPosition, token, duplicate };
}

function orNone<T>(items: T[]): T[] | undefined {
  return items.length > 0 ? items : undefined;
}

function same(result: RemoveResult): RemoveResult {
  return result;
}
