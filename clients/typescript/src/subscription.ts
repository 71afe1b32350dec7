/** A subscription, which follows the store and resumes from its cursor at any node. */

import { leftAt } from "./cursors.js";
import { type CallOptions, EventsDeletedError, errorFromBody, invalid, UnavailableError } from "./errors.js";
import {
  decodeEvent,
  type EventFilter,
  type EventType,
  encodeTime,
  prefixes,
  type RecordedEvent,
  type Time,
} from "./events.js";
import { failureOfNetwork } from "./failures.js";
import { parseJson } from "./json.js";
import { CALL, checkSelection, type Keys } from "./options.js";
import type { Schemas } from "./routes.js";
import { EventStreamParser, type Message } from "./sse.js";
import { positive, type Transport } from "./transport.js";
import { backoffMs, onAbort, within } from "./waiting.js";

/** Pass one of `stream`, `tag`, `partition` and `prefix`, or none of them for all events. */
export interface SubscribeOptions extends EventFilter, CallOptions {
  stream?: string;
  tag?: string;
  partition?: number;
  /** Where to start without `after`: `"start"`, which is the default, `"end"`, or a time. */
  from?: Time | undefined;
  /** Resume after this cursor. */
  after?: string | undefined;
  /** Merge the partitions, with causes before effects. */
  ordered?: boolean | undefined;
  /** Also deliver an event for each truncation, deletion and erasure. */
  notices?: boolean | undefined;
  /** With `false`, the iteration ends when it has caught up. */
  follow?: boolean | undefined;
  /** Is called whenever the subscription has caught up. */
  onCaughtUp?: (() => unknown) | undefined;
  /** Is told of events that were deleted before they were reached. Without it, they are an error. */
  onDeleted?: ((deleted: { count: number; partition: number }) => unknown) | undefined;
  /** The silence after which a connection counts as broken. A node sends something every 15 s. */
  idleTimeoutMs?: number | undefined;
}

/** An event with the cursor that resumes after it. */
export type SubscribedEvent<E extends EventType = EventType> = RecordedEvent<E> & { cursor: string };

const IDLE_TIMEOUT_MS = 20_000;
/** Ends the waits of a loop that its caller has left. */
const LEFT = new Error("the loop has ended");
const KEYS: Keys<SubscribeOptions> = {
  stream: true,
  tag: true,
  partition: true,
  prefix: true,
  types: true,
  notTypes: true,
  from: true,
  after: true,
  ordered: true,
  notices: true,
  follow: true,
  onCaughtUp: true,
  onDeleted: true,
  idleTimeoutMs: true,
  ...CALL,
};

/** The events of a subscription. It connects when it is iterated. */
export class Subscription<E extends EventType = EventType> implements AsyncIterable<SubscribedEvent<E>> {
  /** The partitions that hold up an `ordered` subscription. */
  waitingFor: readonly number[] = [];
  readonly #transport: Transport;
  readonly #options: SubscribeOptions;
  readonly #idleTimeoutMs: number;
  #isIterating = false;
  #cursor: string | undefined;
  #left: Error | undefined;

  constructor(transport: Transport, options: SubscribeOptions) {
    checkSelection("subscribe", options, KEYS);
    this.#cursor = options.after;
    this.#transport = transport;
    this.#options = options;
    this.#idleTimeoutMs = positive("idleTimeoutMs", options.idleTimeoutMs ?? IDLE_TIMEOUT_MS);
  }

  /**
   * Resumes after the events so far. It also moves past events that the filter omits. It throws once a loop was
   * left from its body, by `break`, `return` or an exception, and so does a second loop.
   */
  get cursor(): string | undefined {
    if (this.#left) throw this.#left;
    return this.#cursor;
  }

  /** A generator queues `return` and `throw` behind a waiting `next`, so here they first end that wait. */
  [Symbol.asyncIterator](): AsyncGenerator<SubscribedEvent<E>, void, undefined> {
    const ended = new AbortController();
    const events = this.#iterate(ended);
    const [finish, fail] = [events.return.bind(events), events.throw.bind(events)];
    events.return = (value) => {
      ended.abort(LEFT);
      return finish(value);
    };
    events.throw = (error) => {
      ended.abort(LEFT);
      return fail(error);
    };
    return events;
  }

  async *#iterate(ended: AbortController): AsyncGenerator<SubscribedEvent<E>, void, undefined> {
    if (this.#isIterating) throw invalid("another loop is iterating over this subscription");
    if (this.#left) throw this.#left;
    this.#isIterating = true;
    const { signal: callers, follow = true, onCaughtUp } = this.#options;
    const { signal } = ended;
    let inBody: Parameters<typeof leftAt> | undefined;
    const forget = onAbort(callers, () => ended.abort(callers?.reason));
    try {
      for await (const messages of this.#receive(signal)) {
        for (const { event: kind, id: cursor = this.cursor ?? "", data = "{}" } of messages) {
          signal.throwIfAborted();
          const body = kind && parseJson(data);
          if (kind === "deleted")
            await this.#passDeleted(body as { count: number; partition: number }, cursor);
          const before = this.#cursor;
          this.#cursor = cursor;
          if (kind === "event") {
            const event = decodeEvent<E>(body as Schemas["StoredEvent"]);
            this.#transport.clock.observe(event.timestamp);
            inBody = [body as Schemas["StoredEvent"], before, cursor];
            yield Object.assign(event, { cursor });
            inBody = undefined;
          } else if (kind === "waiting") {
            this.waitingFor = (body as { partitions: number[] }).partitions;
          } else if (kind === "caught-up") {
            await onCaughtUp?.();
            if (!follow) return;
          }
        }
      }
    } catch (error) {
      if (error !== LEFT) throw error;
    } finally {
      if (inBody) this.#left = leftAt(...inBody);
      forget();
      this.#isIterating = false;
    }
  }

  async #passDeleted(deleted: { count: number; partition: number }, cursor: string): Promise<void> {
    if (this.#options.onDeleted) return void (await this.#options.onDeleted(deleted));
    const message =
      `${deleted.count} events were deleted before the subscription reached them; to pass over them, ` +
      "subscribe with onDeleted, or after details.cursor";
    throw new EventsDeletedError("events_deleted", message, { ...deleted, cursor });
  }

  /** The messages of one connection after another. Only the first connection is bound by the timeout. */
  async *#receive(signal: AbortSignal): AsyncGenerator<Message[]> {
    const { follow = true } = this.#options;
    let hasConnected = false;
    for (let failures = 0; ; failures++) {
      let url: string | undefined;
      try {
        const opened = await this.#open(signal);
        [url, hasConnected, this.waitingFor] = [opened.url, true, []];
        for await (const messages of this.#read(url, opened.value, signal)) {
          if (messages.some(({ event }) => event === "event")) failures = 0;
          yield messages;
        }
      } catch (error) {
        signal.throwIfAborted();
        if (!(error instanceof UnavailableError) || (!url && !(hasConnected && follow))) throw error;
        if (url) this.#transport.failOver(url, error);
      }
      await within(backoffMs(failures), signal);
    }
  }

  #open(signal: AbortSignal) {
    const { stream, tag, partition, types, notTypes, from, ordered, notices } = this.#options;
    return this.#transport.open(
      "GET /v1/subscribe",
      {
        query: {
          stream,
          tag,
          partition,
          prefix: prefixes(this.#options),
          type: types,
          not_type: notTypes,
          ordered,
          notices,
          from: this.cursor ? undefined : encodeTime(from),
          after: this.cursor || undefined,
        },
      },
      { signal, timeoutMs: this.#options.timeoutMs },
    );
  }

  /** The messages of one connection. It always ends with an error, because a subscription has no end. */
  async *#read(
    url: string,
    body: ReadableStream<Uint8Array>,
    signal: AbortSignal,
  ): AsyncGenerator<Message[]> {
    const reader = body.getReader();
    const close = () => void reader.cancel().catch(() => {}); // it fails if the connection has already broken
    const forget = onAbort(signal, close); // also while the loop's body runs
    const parser = new EventStreamParser();
    const broken = (cause: unknown): never => {
      throw failureOfNetwork(url, cause).error;
    };
    try {
      for (let isFirst = true; ; isFirst = false) {
        const chunk = await within(this.#idleTimeoutMs, signal, reader.read()).catch(broken);
        const messages = parser.push(
          chunk?.value ?? broken(chunk ? "it closed the connection" : "it is silent"),
        );
        const end = messages.find(({ event }) => event === "end");
        yield end ? messages.slice(0, messages.indexOf(end)) : messages;
        if (end) throw errorFromBody(parseJson(end.data ?? "") as Schemas["Error"]);
        // A node that has lost its peers gets no events, but it still sends the cursor.
        const isIdle = !isFirst && messages.length > 0 && messages.every(({ event }) => !event);
        if (isIdle) await this.#transport.checkReady(url, signal);
      }
    } finally {
      forget();
      close();
    }
  }
}
