/** The client: every operation that a program can call. */

import { type Cause, Effects } from "./causes.js";
import { type EraseByLabelOptions, eraseByLabel, type LabelErasure } from "./erasures.js";
import { invalid } from "./errors.js";
import { decodeContent, type EventType, type NewEvent, type RecordedEvent } from "./events.js";
import { type BatchContext, type ConsumeOptions, type EventContext, Worker } from "./groups.js";
import { checkOptions } from "./options.js";
import * as progress from "./progress.js";
import * as reads from "./reads.js";
import type { Schemas } from "./routes.js";
import { type SubscribeOptions, Subscription } from "./subscription.js";
import { type ClientOptions, Transport } from "./transport.js";
import { showingSchemaVersion } from "./versions.js";
import * as writes from "./writes.js";

export interface StreamInfo {
  stream: string;
  partition: number;
  /** The events below this version are deleted. */
  firstVersion: number;
  currentVersion: number;
  createdAt: string;
  updatedAt: string;
}

export interface PendingTimer {
  name: string;
  due: string;
  labels: string[];
  event: EventType & { id: string; metadata: unknown; schemaVersion?: number | undefined };
}

export type Mark = Schemas["MarkFacts"];

/** A client of one cluster. It holds no connection of its own, so it needs no closing. Share one. */
export class Client {
  readonly #transport: Transport;

  constructor(options: ClientOptions) {
    this.#transport = new Transport(options);
  }

  /** The address of the node in use. */
  get url(): string {
    return this.#transport.url;
  }

  /** The highest timestamp that this client has read or written, in microseconds since 1970. */
  get clock(): number {
    return this.#transport.clock.seen;
  }

  /** Orders later appends after an event that another client has read, or after that client's `clock`. */
  observe(seen: Pick<RecordedEvent, "timestamp"> | number): void {
    if (typeof seen !== "number") this.#transport.clock.ask(seen.timestamp);
    else if (Number.isSafeInteger(seen)) this.#transport.clock.ask(seen);
    else throw invalid(`observe takes an event or the clock of a client, not ${seen}`);
  }

  /** Appends events to a stream atomically. Retries use the same ids, so the events are stored once. */
  append<E extends EventType = EventType>(
    stream: string,
    events: NoInfer<NewEvent<E> | readonly NewEvent<E>[]>,
    options: writes.AppendOptions = {},
  ): Promise<writes.AppendResult> {
    return writes.append(
      this.#transport,
      stream,
      Array.isArray(events) ? events : [events as NewEvent],
      options,
    );
  }

  /** Appends to several streams of one partition, such as those with one `{tag}`, atomically. */
  appendMany(
    appends: readonly writes.StreamAppend[],
    options: writes.AppendManyOptions = {},
  ): Promise<writes.AppendManyResult> {
    return writes.appendMany(this.#transport, appends, options);
  }

  /** Appends whose events and timers record `event` as their cause, for `allsource why` and the console. */
  causedBy(event: Cause): Effects {
    return new Effects(this.#transport, event);
  }

  /** Reads a stream. It throws `NotFoundError` if there is none, and `EventsDeletedError` at a hole. */
  readStream<E extends EventType = EventType>(
    stream: string,
    options: reads.ReadStreamOptions = {},
  ): reads.Reader<E, number> {
    return reads.readStream(this.#transport, stream, options);
  }

  /** Reads the events of all streams with a `{tag}`, by tag number. Write the tag without braces. */
  readTag<E extends EventType = EventType>(
    tag: string,
    options: reads.ReadTagOptions = {},
  ): reads.TagReader<E> {
    return reads.readTag(this.#transport, tag, options);
  }

  /** Reads the whole store, with causes before effects. A subscription can resume after its `cursor`. */
  readAll<E extends EventType = EventType>(options: reads.ReadAllOptions = {}): reads.Reader<E, string> {
    return reads.readAll(this.#transport, options);
  }

  /** Finds the events that have all the labels, in timestamp order. */
  find<E extends EventType = EventType>(
    labels: string | readonly string[],
    options: reads.FindOptions = {},
  ): reads.Reader<E, string> {
    return reads.find(this.#transport, [labels].flat(), options);
  }

  /** Follows events as they commit. After a failure it resumes at another node, without a gap or a repeat. */
  subscribe<E extends EventType = EventType>(options: SubscribeOptions = {}): Subscription<E> {
    return new Subscription(this.#transport, options);
  }

  /**
   * Joins a consumer group, and handles each stream's events in order, at least once. An event whose handler
   * throws is delivered again. The call returns after `options.signal` has aborted.
   */
  consume<E extends EventType = EventType>(
    group: string,
    handler: (event: RecordedEvent<E>, context: EventContext) => unknown,
    options: ConsumeOptions = {},
  ): Promise<void> {
    return new Worker(this.#transport, group, { perEvent: handler }, options).run();
  }

  /** Like `consume`, with one call for each batch. A batch that keeps failing is split. */
  consumeBatches<E extends EventType = EventType>(
    group: string,
    handler: (events: RecordedEvent<E>[], context: BatchContext) => unknown,
    options: ConsumeOptions = {},
  ): Promise<void> {
    return new Worker(this.#transport, group, { perBatch: handler }, options).run();
  }

  /** Returns a group's status, lag, members and failures. It throws `NotFoundError` if there is none. */
  groupState(group: string, options: progress.GroupStateOptions = {}): Promise<progress.GroupState> {
    return progress.groupState(this.#transport, group, options);
  }

  /** Returns when a group has handled an append. It throws `WaitTimeoutError` or `EventNotHandledError`. */
  waitFor(group: string, appended: progress.Appended, options: progress.WaitOptions = {}): Promise<void> {
    return progress.waitFor(this.#transport, group, appended, options);
  }

  /** Describes a stream. It throws `NotFoundError` if there is none. */
  async streamInfo(stream: string, options: reads.ConsistencyOptions = {}): Promise<StreamInfo> {
    checkOptions("streamInfo", options, reads.CONSISTENCY);
    const { consistency, token } = options;
    const info = await this.#transport.request(
      "GET /v1/streams/{stream}",
      { path: { stream }, query: { consistency, token } },
      options,
    );
    this.#transport.clock.observe(info.updated_at);
    return {
      stream: info.stream,
      partition: info.partition,
      firstVersion: info.first_version,
      currentVersion: info.current_version,
      createdAt: info.created_at,
      updatedAt: info.updated_at,
    };
  }

  /** Lists the pending timers of a stream, the earliest first. */
  async timers(stream: string, options: reads.ConsistencyOptions = {}): Promise<PendingTimer[]> {
    checkOptions("timers", options, reads.CONSISTENCY);
    const { consistency, token } = options;
    const { timers } = await this.#transport.request(
      "GET /v1/streams/{stream}/timers",
      { path: { stream }, query: { consistency, token } },
      options,
    );
    return timers.map(({ name, due, labels, event }) => {
      const data = decodeContent(event.data, event.encoding);
      const metadata = decodeContent(event.metadata, event.metadata_encoding);
      return {
        name,
        due,
        labels,
        event: showingSchemaVersion({ id: event.id, type: event.type, data, metadata }),
      };
    });
  }

  /** Returns a mark. If it was never moved, its position and generation are 0. */
  async mark(partition: number, name: string, options: reads.ConsistencyOptions = {}): Promise<Mark> {
    checkOptions("mark", options, reads.CONSISTENCY);
    const { consistency, token } = options;
    return this.#transport.request(
      "GET /v1/partitions/{partition}/marks/{name}",
      { path: { partition, name }, query: { consistency, token } },
      options,
    );
  }

  /** Deletes the events below the version `before`. */
  truncate(stream: string, before: number, options: writes.RemoveOptions = {}): Promise<writes.RemoveResult> {
    return writes.truncate(this.#transport, stream, before, options);
  }

  /** Removes the data, metadata and labels of events. */
  erase(
    stream: string,
    versions: readonly number[] | "all",
    options: writes.RemoveOptions = {},
  ): Promise<writes.RemoveResult> {
    return writes.erase(this.#transport, stream, versions, options);
  }

  /** Erases the events that have all the labels, and cancels the pending timers that have them. */
  eraseByLabel(labels: string | readonly string[], options: EraseByLabelOptions = {}): Promise<LabelErasure> {
    return eraseByLabel(this.#transport, [labels].flat(), options);
  }

  /** Deletes all events of a stream. */
  delete(stream: string, options: writes.DeleteOptions = {}): Promise<writes.RemoveResult> {
    return writes.deleteStream(this.#transport, stream, options);
  }
}
