/** Events and filters as a program sees them, and their form on the wire. */

import { invalid } from "./errors.js";
import { generatedEventId } from "./ids.js";
import type { Schemas } from "./routes.js";
import { showingSchemaVersion, withSchemaVersion } from "./versions.js";

/** The shape of an application's events. Pass a union of such types to a read, and `type` narrows `data`. */
export interface EventType {
  type: string;
  /** A JSON value, in which large integers are `bigint`s, or a `Uint8Array`. */
  data: unknown;
}

/** An event to append. */
export type NewEvent<E extends EventType = EventType> = E & {
  /** A UUID. By default the client creates one before the first attempt. */
  id?: string | undefined;
  /** Like `data`. */
  metadata?: unknown;
  /** The version of the shape of `data`, which typed readers upcast from. Without one, it counts as 1. */
  schemaVersion?: number | undefined;
};

interface Envelope {
  id: string;
  stream: string;
  version: number;
  partition: number;
  position: number;
  /** The `{tag}` in the stream's id, if it has one. */
  tag: string | undefined;
  tagNumber: number | undefined;
  /** RFC 3339 with microseconds, which a `Date` would lose. */
  timestamp: string;
  /** `null` if the event has none. */
  metadata: unknown;
  /** From the metadata. It is absent if that has no valid one. */
  schemaVersion?: number | undefined;
  labels: string[];
}

/** A stored event. An erased one has no data. */
export type RecordedEvent<E extends EventType = EventType> = Envelope &
  ((E & { erased: false }) | { type: E["type"]; data: null; erased: true });

/** A `Date`, or an RFC 3339 time such as the `timestamp` of an event. */
export type Time = Date | string;

export interface TypeFilter {
  /** Only events of these types. */
  types?: readonly string[] | undefined;
  /** No events of these types. */
  notTypes?: readonly string[] | undefined;
}

export interface EventFilter extends TypeFilter {
  /** Only events of streams whose ids have this prefix, or one of these. */
  prefix?: string | readonly string[];
}

/** An event matches a query if it matches any item: it has all of its `labels`, and one of its `types`. */
export type Query = readonly { labels?: readonly string[]; types?: readonly string[] }[];

export function encodeEvent(event: NewEvent): Schemas["NewEvent"] & { id: string } {
  const { id = generatedEventId(), type, data, metadata: own, schemaVersion, ...others } = event;
  rejectUnknown("an event", others);
  const metadata = withSchemaVersion(own, schemaVersion);
  if (typeof id !== "string") throw invalid("an event's id must be a UUID; omit it to get a random one");
  if (data === undefined) throw invalid(`the event ${type} has no data; pass null if it needs none`);
  return {
    id,
    type,
    ...(data instanceof Uint8Array ? { data: data.toBase64(), encoding: "base64" } : { data }),
    ...(metadata instanceof Uint8Array
      ? { metadata: metadata.toBase64(), metadata_encoding: "base64" }
      : { metadata }),
  };
}

export function decodeEvent<E extends EventType>(event: Schemas["StoredEvent"]): RecordedEvent<E> {
  const recorded: Envelope & EventType & { erased: boolean } = {
    id: event.id,
    stream: event.stream,
    version: event.version,
    partition: event.partition,
    position: event.position,
    tag: event.tag,
    tagNumber: event.tag_number,
    type: event.type,
    timestamp: event.timestamp,
    data: decodeContent(event.data, event.encoding),
    metadata: decodeContent(event.metadata, event.metadata_encoding),
    labels: event.labels ?? [],
    erased: event.erased ?? false,
  };
  return showingSchemaVersion(recorded) as RecordedEvent<E>;
}

export function decodeContent(value: unknown, encoding: string | undefined): unknown {
  return encoding === "base64" ? Uint8Array.fromBase64(value as string) : value;
}

export function encodeTime(time: Time | undefined): string | undefined {
  if (!(time instanceof Date)) return time;
  if (Number.isNaN(time.getTime())) throw invalid("a time is an invalid Date");
  return time.toISOString();
}

/** An empty list is an error, because a node would take it for all streams. */
export function prefixes({ prefix }: EventFilter): readonly string[] | undefined {
  return typeof prefix === "string" ? [prefix] : prefix;
}

/** A misspelled option, such as an expected version, must not be ignored. */
export function rejectUnknown(what: string, others: object): void {
  const [key] = Object.keys(others);
  if (key !== undefined) throw invalid(`${what} has the unknown key ${JSON.stringify(key)}`);
}
