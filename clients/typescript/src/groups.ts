/** A worker of a consumer group. A node runs its member, and the worker fetches and settles its batches. */

import { recognizeCopies } from "./copies.js";
import {
  AllsourceError,
  type CallOptions,
  type ErrorCode,
  HandlerFailedError,
  invalid,
  messageOf,
  QuotaExceededError,
  UnavailableError,
} from "./errors.js";
import {
  decodeEvent,
  type EventFilter,
  type EventType,
  encodeTime,
  prefixes,
  type RecordedEvent,
  rejectUnknown,
  type Time,
} from "./events.js";
import { callHandler } from "./handlers.js";
import { kindOf } from "./json.js";
import { handleInLanes, type Progress } from "./lanes.js";
import { noticeOf } from "./notices.js";
import { checkSelection } from "./options.js";
import { Overtakers } from "./overtakers.js";
import type { Input, Schemas } from "./routes.js";
import type { Transport } from "./transport.js";
import { backoffMs, within } from "./waiting.js";

export interface ConsumeOptions extends EventFilter, CallOptions {
  /** Stops the worker: it finishes the calls in progress and leaves the group, and then the call returns. */
  signal?: AbortSignal | undefined;
  /** Where a new group starts: `"start"`, which is the default, `"end"`, or a time. */
  from?: Time | undefined;
  /** One member handles all partitions, with causes before effects. */
  ordered?: boolean | undefined;
  /** Also deliver an event for each truncation, deletion and erasure. */
  notices?: boolean | undefined;
  /** For `consume`: the most events of a batch in progress at once, each of another stream. The default is 1. */
  concurrency?: number | undefined;
  /** The most events in a batch. The default is 100. */
  batch?: number | undefined;
  /** How often an event is delivered before `poison` applies. The default is 5. */
  attempts?: number | undefined;
  /** The delay after the first failure, 100 by default. It doubles up to `backoffMaxMs`, 30000 by default. */
  backoffMs?: number | undefined;
  backoffMaxMs?: number | undefined;
  /**
   * After the last attempt, `"stop"`, the default, throws `HandlerFailedError`. `"wait"` holds back the
   * event's partition and keeps trying, and `"park"` holds back its stream.
   */
  poison?: "stop" | "wait" | "park" | undefined;
  /** At deleted events, `"skip"`, the default, gives a warning. `"raise"` throws `EventsDeletedError`. */
  onDeleted?: "skip" | "raise" | undefined;
  /** How long the group waits for a worker that has crashed or blocks its thread. The default is 10000. */
  leaseMs?: number | undefined;
  /** Is told of failed attempts, deleted events and outages. The default is `console.warn`. */
  onWarning?: ((message: string) => void) | undefined;
}

interface Delivery {
  /** Aborts when the worker has lost the batch, which another member may already be handling. */
  signal: AbortSignal;
  /** Counts from 1. */
  attempt: number;
}

export interface EventContext extends Delivery {
  /** A fencing token, which is higher than that of every earlier holder of the event's partition. */
  generation: number;
}

export interface BatchContext extends Delivery {
  /** The fencing token of each partition in the batch. */
  claims: readonly { partition: number; generation: number }[];
}

export type Handler<E extends EventType> =
  | { perEvent: (event: RecordedEvent<E>, context: EventContext) => unknown }
  | { perBatch: (events: RecordedEvent<E>[], context: BatchContext) => unknown };

/** A handler throws this to park its event, or its whole batch, without further attempts. */
export class Park extends Error {
  override readonly name = "Park";
}
recognizeCopies(Park, "Park");

type Batch = Schemas["FetchedBatch"] & { batch: number };
type Member = { path: { name: string; member: string }; leaseMs: number };

/** Shorter than a node's default, because a node that hangs is noticed only after this time. */
const WAIT_MS = 5000;
const ATTEMPTS = 5;
const JOIN_GRACE_MS = 2000;
const LEASE_MS = 10_000;
const HEARTBEAT_MAX_MS = 2000;
const ERROR_LENGTH_MAX = 1000;
const GENERATOR = "the handler is or returns a generator, whose body would never run; pass an async function";

type Running = { urls: readonly string[]; group: string; code: string };
const RUNNING = new Set<Running>();

/** Members divide a group's events, so two different handlers would each miss some. */
function register(own: Running): void {
  for (const { urls, group, code } of RUNNING) {
    if (urls.some((url) => own.urls.includes(url)) && group === own.group && code !== own.code) {
      throw invalid(`group ${group} already has another handler; give each handler a group of its own`);
    }
  }
  RUNNING.add(own);
}

export class Worker<E extends EventType> {
  readonly #transport: Transport;
  readonly #group: string;
  readonly #handler: Handler<E>;
  readonly #options: ConsumeOptions;
  #lastFailure: unknown;
  /** Set once the handler has returned a generator. No further attempt or `poison` applies to that. */
  #misuse: Error | undefined;
  #stopsAt: number | undefined;
  readonly #overtakers = new Overtakers();

  constructor(transport: Transport, group: string, handler: Handler<E>, options: ConsumeOptions) {
    this.#transport = transport;
    this.#group = group;
    this.#handler = handler;
    this.#options = options;
  }

  async run(): Promise<void> {
    const [handler] = Object.values(this.#handler);
    if (typeof handler !== "function") throw invalid("the handler must be a function");
    if (kindOf(handler).endsWith("GeneratorFunction")) throw invalid(GENERATOR);
    checkSelection("a worker", this.#options);
    checkConcurrency(this.#options, "perBatch" in this.#handler);
    const { signal, timeoutMs } = this.#options;
    // All bound functions have the same text.
    const code = handler.name.startsWith("bound ") ? handler.name : String(handler);
    const running = { urls: this.#transport.urls, group: this.#group, code };
    register(running);
    let member: Member | undefined;
    try {
      member = await this.#join(); // only this request gives up during an outage
      for (let rejoins = 0; !this.#isStopped();) {
        const current: Member = member;
        try {
          await this.#next(current);
          rejoins = 0;
        } catch (error) {
          if (hasCode(error, "member_gone")) {
            this.#warn(error);
            await within(backoffMs(rejoins++), signal);
            member = await this.#persist(() => this.#join(current.path.member));
          } else if (error instanceof UnavailableError || hasCode(error, "batch_lost")) this.#warn(error);
          else throw error;
          this.#overtakers.clear();
        }
      }
    } catch (error) {
      if (error instanceof HandlerFailedError) error.cause = this.#lastFailure;
      if (!signal?.aborted || error !== signal.reason) throw error;
    } finally {
      RUNNING.delete(running);
      const { count } = this.#overtakers;
      if (count > 0)
        this.#warn(`group ${this.#group}: the next worker may repeat ${count} of the handled events`);
      if (member) {
        await this.#transport
          .request(
            "DELETE /v1/groups/{name}/members/{member}",
            { path: member.path },
            { timeoutMs, holdMs: 0 },
          )
          .catch((error: unknown) => hasCode(error, "member_gone") || this.#warn(error));
      }
    }
  }

  async #join(replaces?: string): Promise<Member> {
    const { signal, timeoutMs } = this.#options;
    const [name, body] = [this.#group, joinBody(this.#options, replaces)];
    signal?.throwIfAborted();
    // A stop waits a moment for the response: only a worker that knows its id can leave.
    const late = new AbortController();
    let timer: ReturnType<typeof setTimeout> | undefined;
    const abortLater = () => {
      timer = setTimeout(() => late.abort(signal?.reason), JOIN_GRACE_MS);
    };
    signal?.addEventListener("abort", abortLater);
    try {
      const { member, lease_ms } = await this.#transport.request(
        "POST /v1/groups/{name}/members",
        { path: { name }, body },
        { signal: late.signal, timeoutMs, holdMs: 0 },
      );
      return { path: { name, member }, leaseMs: lease_ms };
    } catch (error) {
      throw signal?.aborted && error instanceof UnavailableError ? signal.reason : error;
    } finally {
      signal?.removeEventListener("abort", abortLater);
      clearTimeout(timer);
    }
  }

  /** Fetches, handles and settles one batch. */
  async #next(member: Member): Promise<void> {
    const { timeoutMs } = this.#options;
    const { path } = member;
    const fetched = await this.#persist(() => {
      const signal = this.#overtakers.areAwaited ? undefined : this.#options.signal;
      return this.#transport.request(
        "POST /v1/groups/{name}/members/{member}/fetch",
        { path, query: { wait: `${WAIT_MS}ms` } },
        { signal, timeoutMs, holdMs: WAIT_MS },
      );
    });
    for (const warning of fetched.warnings) this.#warn(warning);
    const { batch, events } = fetched;
    if (batch === null) {
      if (fetched.warnings.length === 0) this.#overtakers.giveUp();
      return;
    }
    const lease = new Lease(this.#transport, member, batch);
    try {
      this.#overtakers.expect(events, member.leaseMs);
      const { count, failure, isSettled } = await this.#complete(member, lease, { ...fetched, batch });
      this.#overtakers.recorded(events.slice(0, count));
      this.#overtakers.expect(events, member.leaseMs);
      const { poison, attempts = ATTEMPTS, signal } = this.#options;
      const isLastAttempt = isSettled && fetched.attempt >= attempts && !exceedsQuota(failure?.error);
      if (failure && !(failure.error instanceof Park || (poison === "park" && isLastAttempt))) {
        this.#overtakers.giveUp(signal?.aborted ? undefined : events[count]?.partition);
      }
    } finally {
      lease.end();
    }
  }

  /** Handles a batch, or its start if the worker is stopped, and settles that. */
  async #complete(member: Member, lease: Lease, fetched: Batch): Promise<Progress & { isSettled?: true }> {
    const { batch, events } = fetched;
    const progress = await this.#handle(lease, fetched);
    const { count, failure } = progress;
    if (this.#misuse) {
      if (count > 0) await this.#acknowledgePart(member, batch, count);
      throw this.#misuse;
    }
    // The stop may have caused the failure, so it uses up no attempt.
    const isExcused = this.#options.signal?.aborted && failure && !(failure.error instanceof Park);
    if (isExcused) this.#warn(failure.error);
    if (isExcused || (!failure && count < events.length)) {
      if (count > 0) await this.#acknowledgePart(member, batch, count);
      return progress;
    }
    lease.end();
    await this.#persist(() => this.#settle(member, batch, progress));
    return { ...progress, isSettled: true };
  }

  /** After the signal, the worker goes on for at most a lease, while it can acknowledge overtakers. */
  #isStopped(): boolean {
    const { signal, leaseMs = LEASE_MS } = this.#options;
    if (!signal?.aborted) return false;
    this.#stopsAt ??= performance.now() + leaseMs;
    return !this.#overtakers.areAwaited || performance.now() > this.#stopsAt;
  }

  #acknowledgePart({ path }: Member, batch: number, count: number) {
    return this.#transport.request(
      "POST /v1/groups/{name}/members/{member}/ack",
      { path, body: { batch, count } },
      { timeoutMs: this.#options.timeoutMs, holdMs: 0 },
    );
  }

  #settle({ path }: Member, batch: number, { count, failure }: Progress) {
    const options = { timeoutMs: this.#options.timeoutMs, holdMs: 0 };
    if (!failure) {
      return this.#transport.request(
        "POST /v1/groups/{name}/members/{member}/ack",
        { path, body: { batch } },
        options,
      );
    }
    this.#lastFailure = failure.error;
    const route =
      failure.error instanceof Park
        ? "POST /v1/groups/{name}/members/{member}/park"
        : "POST /v1/groups/{name}/members/{member}/retry";
    const index = "perEvent" in this.#handler ? count : undefined;
    const body = { batch, index, error: describe(failure.error) };
    const waits = exceedsQuota(failure.error) ? { quota_exceeded: true } : {};
    return this.#transport.request(route, { path, body: { ...body, ...waits } }, options);
  }

  /** Runs the handler. Throws if the batch is lost during a failure. */
  async #handle(lease: Lease, batch: Batch): Promise<Progress> {
    const { attempt, claims } = batch;
    const { signal } = lease;
    const handler = this.#handler;
    const events = batch.events.map((event) => decodeEvent<E>(event));
    const generations = new Map(claims.map((claim) => [claim.partition, claim.generation]));
    this.#overtakers.forgetEarlierClaims(generations);
    let progress: Progress = { count: events.length };
    if ("perBatch" in handler) {
      try {
        await this.#finish(callHandler(() => handler.perBatch(events, { signal, attempt, claims })));
      } catch (error) {
        progress = { count: 0, failure: { error } };
      }
    } else {
      const streams = events.map((event) => noticeOf(event)?.stream ?? event.stream);
      const isStopped = () => this.#isStopped();
      progress = await handleInLanes(streams, this.#options.concurrency ?? 1, isStopped, async (index) => {
        const event = events[index] as RecordedEvent<E>;
        const generation = generations.get(event.partition) ?? 0;
        if (this.#overtakers.pass(event)) return;
        await lease.renewIfOverdue();
        signal.throwIfAborted();
        await this.#finish(callHandler(() => handler.perEvent(event, { signal, attempt, generation })));
        this.#overtakers.add(event, generation);
      });
    }
    if (progress.failure) signal.throwIfAborted();
    return progress;
  }

  /** Waits for a handler's work, also for that of `events.map(async ...)`. */
  async #finish(returned: unknown): Promise<void> {
    const result = await returned;
    for (const each of Array.isArray(result) ? await Promise.allSettled(result) : []) {
      if (each.status === "rejected") throw each.reason;
    }
    if (!kindOf(result).endsWith("Generator")) return;
    this.#misuse ??= invalid(GENERATOR);
    throw this.#misuse;
  }

  /** Repeats a request for as long as the cluster is unavailable, and the worker is not stopped. */
  async #persist<T>(send: () => Promise<T>): Promise<T> {
    const { signal } = this.#options;
    for (let failures = 0; ; failures++) {
      try {
        return await send();
      } catch (error) {
        if (!(error instanceof UnavailableError) || signal?.aborted) throw error;
        this.#warn(error);
      }
      await within(backoffMs(failures), signal);
    }
  }

  #warn(problem: unknown): void {
    const { onWarning = console.warn } = this.#options;
    onWarning(typeof problem === "string" ? problem : `group ${this.#group}: ${messageOf(problem)}`);
  }
}

/** Sends heartbeats while a batch is handled. `signal` aborts when one fails. */
class Lease {
  readonly #lost = new AbortController();
  readonly #ended = new AbortController();
  readonly signal = this.#lost.signal;
  readonly #send: () => Promise<unknown>;
  readonly #intervalMs: number;
  readonly #timer: ReturnType<typeof setInterval>;
  #renewedAt = performance.now();
  #renewal: Promise<void> | undefined;

  constructor(transport: Transport, { path, leaseMs }: Member, batch: number) {
    this.#intervalMs = Math.min(leaseMs / 4, HEARTBEAT_MAX_MS);
    const options = { signal: this.#ended.signal, timeoutMs: leaseMs - this.#intervalMs, holdMs: 0 };
    this.#send = () =>
      transport.request(
        "POST /v1/groups/{name}/members/{member}/heartbeat",
        { path, body: { batch } },
        options,
      );
    this.#timer = setInterval(() => this.#renew(), this.#intervalMs);
  }

  /** Timers do not run between the calls of a handler that never waits. */
  renewIfOverdue(): Promise<void> | undefined {
    return performance.now() - this.#renewedAt > 2 * this.#intervalMs ? this.#renew() : undefined;
  }

  end(): void {
    clearInterval(this.#timer);
    if (this.#renewal) this.#ended.abort(); // an abort is costly, and most batches need no heartbeat
  }

  #renew(): Promise<void> {
    this.#renewal ??= this.#send().then(
      () => {
        this.#renewedAt = performance.now();
        this.#renewal = undefined;
      },
      (error: unknown) => {
        if (!this.#ended.signal.aborted) this.#lost.abort(error);
      },
    );
    return this.#renewal;
  }
}

function joinBody(options: ConsumeOptions, replaces: string | undefined): Input<Schemas["JoinGroup"]> {
  const { prefix, types, notTypes, notices, ordered, from, batch, attempts, poison, ...more } = options;
  const {
    backoffMs,
    backoffMaxMs,
    onDeleted,
    leaseMs,
    signal,
    timeoutMs,
    onWarning,
    concurrency,
    ...others
  } = more;
  rejectUnknown("the worker's options", others);
  return {
    prefixes: prefixes(options),
    types,
    not_types: notTypes,
    notices,
    ordered,
    from: encodeTime(from),
    batch,
    attempts,
    backoff_ms: backoffMs,
    backoff_max_ms: backoffMaxMs,
    poison,
    on_deleted: onDeleted,
    lease_ms: leaseMs,
    replaces,
  };
}

function checkConcurrency({ concurrency = 1, ordered }: ConsumeOptions, takesBatches: boolean): void {
  if (!Number.isInteger(concurrency) || concurrency < 1) {
    throw invalid(`concurrency must be a whole number from 1, not ${concurrency}`);
  }
  if (concurrency > 1 && (ordered || takesBatches)) {
    throw invalid("an ordered group and consumeBatches make one call at a time; omit concurrency");
  }
}

function hasCode(error: unknown, code: ErrorCode): boolean {
  return error instanceof AllsourceError && error.code === code;
}

/** Whether a quota has rejected the handler's output. The handler may have wrapped that error. */
function exceedsQuota(error: unknown, depth = 8): boolean {
  if (error instanceof QuotaExceededError) return true;
  return depth > 0 && error instanceof Error && exceedsQuota(error.cause, depth - 1);
}

/** The text that the group stores. A node rejects a lone surrogate, which the cut can also leave. */
function describe(error: unknown): string {
  const text =
    error instanceof Error && !(error instanceof Park) ? `${error.name}: ${error.message}` : messageOf(error);
  return text.slice(0, ERROR_LENGTH_MAX).replace(/\p{Surrogate}/gu, "\ufffd");
}
