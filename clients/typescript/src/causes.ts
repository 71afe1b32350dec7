/** Appends that record their cause, with the keys and the label of Python's `Client(causation=True)`. */

import { EventIdConflictError, invalid } from "./errors.js";
import type { EventType, NewEvent, RecordedEvent } from "./events.js";
import { isPlainObject } from "./json.js";
import { checkOptions } from "./options.js";
import type { Transport } from "./transport.js";
import * as writes from "./writes.js";

/** What is needed of a stored event to name it as a cause. */
export type Cause = Pick<RecordedEvent, "id" | "stream" | "version" | "metadata">;

type Part = Omit<writes.StreamAppend, "stream">;

const CORRELATION_LABEL = "correlation:";
const LABEL_BYTES_MAX = 128;
const NOT_IN_A_LABEL = /[\p{Cc}\p{Surrogate}]|\p{White_Space}$/u;

/** The appends of `client.causedBy(event)`. Their events and timers name that event as their cause. */
export class Effects {
  readonly #transport: Transport;
  readonly #keys: Record<string, unknown>;
  readonly #label: string;

  constructor(transport: Transport, cause: Cause) {
    if (typeof cause?.id !== "string" || typeof cause.stream !== "string" || !(cause.version >= 1)) {
      throw invalid("causedBy takes a stored event, with its id, stream and version");
    }
    const correlation = correlationOf(cause);
    this.#transport = transport;
    this.#label = CORRELATION_LABEL + correlation;
    this.#keys = {
      causation_id: cause.id,
      causation_stream: cause.stream,
      causation_version: cause.version,
      correlation_id: correlation,
    };
  }

  /** Like `Client.append`. */
  async append<E extends EventType = EventType>(
    stream: string,
    events: NoInfer<NewEvent<E> | readonly NewEvent<E>[]>,
    options: writes.AppendOptions = {},
  ): Promise<writes.AppendResult> {
    const own = {
      ...checkOptions("append", options),
      events: Array.isArray(events) ? events : [events as NewEvent],
    };
    return this.#once([own], ([part = own]) => {
      const { events, ...rest } = part;
      return writes.append(this.#transport, stream, events, rest);
    });
  }

  /** Like `Client.appendMany`. */
  async appendMany(
    appends: readonly writes.StreamAppend[],
    options: writes.AppendManyOptions = {},
  ): Promise<writes.AppendManyResult> {
    return this.#once(appends, (parts) => writes.appendMany(this.#transport, parts, options));
  }

  /**
   * An earlier delivery may have stored the events without their cause. The node then reports a conflict,
   * and recognizes the plain form as a retry.
   */
  async #once<P extends Part, Result>(
    plain: readonly P[],
    send: (parts: readonly P[]) => Promise<Result>,
  ): Promise<Result> {
    try {
      return await send(plain.map((part) => this.#caused(part)));
    } catch (error) {
      if (!(error instanceof EventIdConflictError) || "reason" in error.details) throw error;
      return send(plain); // a real conflict is rejected again
    }
  }

  #caused<P extends Part>(part: P): P {
    const { events = [], labels, timers = [] } = part;
    return {
      ...part,
      events: events.map((event) => this.#withKeys(event)),
      labels: events.length > 0 ? this.#withLabel(labels) : labels,
      timers: timers.map((timer) => ({
        ...timer,
        event: this.#withKeys(timer.event),
        labels: this.#withLabel(timer.labels),
      })),
    };
  }

  /** A node compares the metadata of a retry as text, so the keys have Python's order: the event's first. */
  #withKeys(event: NewEvent): NewEvent {
    const own = event.metadata ?? {};
    if (!isPlainObject(own)) return event;
    const metadata = Object.fromEntries(Object.entries(own).filter(([, value]) => value !== undefined));
    for (const [key, value] of Object.entries(this.#keys)) if (!(key in metadata)) metadata[key] = value;
    return { ...event, metadata };
  }

  #withLabel(labels: readonly string[] = []): readonly string[] {
    if (!Array.isArray(labels)) throw invalid("labels must be an array of strings");
    return labels.includes(this.#label) ? labels : [...labels, this.#label];
  }
}

/** The event's own `correlation_id` if that fits into a label, or else its id. */
function correlationOf({ id, metadata }: Cause): string {
  const own = isPlainObject(metadata) ? metadata.correlation_id : undefined;
  if (typeof own !== "string" || own === "" || NOT_IN_A_LABEL.test(own)) return id;
  return new TextEncoder().encode(CORRELATION_LABEL + own).length <= LABEL_BYTES_MAX ? own : id;
}
