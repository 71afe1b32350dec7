/** Sends requests to the node in use, and retries them on the others until the deadline. */

import { answerOf, type JsonRoute } from "./answers.js";
import { type Attempt, Batcher, type BatchRequest, type BatchResponse } from "./batches.js";
import { Clock, isTooFarAhead } from "./clock.js";
import {
  type CallOptions,
  ErasureIncompleteError,
  invalid,
  OutcomeUnknownError,
  RejectedError,
  UnavailableError,
} from "./errors.js";
import { rejectUnknown } from "./events.js";
import {
  asOutage,
  asWrongAddress,
  type Failure,
  failureOfNetwork,
  failureOfResponse,
  isFromNode,
  settlesAppend,
} from "./failures.js";
import { newEventId } from "./ids.js";
import { stringifyJson } from "./json.js";
import { CALL, checkOptions } from "./options.js";
import { type AnyParams, type Params, type QueryOf, type Result, type Route, targetOf } from "./routes.js";
import { IS_WORKERD, RESENDS_DELETE } from "./runtime.js";
import { backoffMs, Semaphore, within } from "./waiting.js";

/** The part of `fetch` that the client uses. */
export type Fetch = (url: string, init: FetchInit) => Promise<FetchResponse>;

export interface FetchInit {
  method: string;
  headers: Record<string, string>;
  body: string | null;
  signal: AbortSignal;
  /** The client follows no redirect. Cloudflare Workers reject the value `"error"`. */
  redirect: "manual";
}

export interface FetchResponse {
  readonly status: number;
  readonly headers: { get(name: string): string | null };
  readonly body: ReadableStream<Uint8Array> | null;
  text(): Promise<string>;
}

export interface ClientOptions {
  /** The HTTP addresses of nodes. The client uses the first one until it fails. */
  urls: string | readonly string[];
  /** A user's access token, or a function that returns the current one for each attempt. */
  token?: string | (() => string | Promise<string>) | undefined;
  /** Use only nodes of the cluster with this founding id. By default, the first one that a node reports. */
  foundingId?: string | undefined;
  /** The time for a request with all its retries. The default is 15000. */
  timeoutMs?: number | undefined;
  /** The silence after which the client tries another node. It doubles in each round. The default is 3000. */
  attemptTimeoutMs?: number | undefined;
  /** The most reads and writes in flight. Further ones wait, within their timeout. The default is 64. */
  maxConcurrency?: number | undefined;
  /** Whether concurrent calls of `append` may share a request. The default is true. */
  batchAppends?: boolean | undefined;
  /** Replaces the global `fetch`, for example with `nodeFetch` from `allsource/node`. */
  fetch?: Fetch | undefined;
  /** Is told of each failure from which the client tries to recover. */
  onRetry?: ((error: Error, url: string) => void) | undefined;
}

/** What the transport must know about a request that changes the store. */
export interface Write {
  eventIds: readonly string[];
  /** Whether it stores events now. Only then does a node recognize an earlier attempt by its ids. */
  hasEvents: boolean;
  /** Whether a later append can make it valid after a rejection. */
  isConditional?: boolean;
  /** The stream of an append that can be sent in a batch. */
  stream?: string;
}

interface Request {
  method: string;
  target: string;
  body: string | null;
  /** The `X-Allsource-Request-Key` of all attempts. */
  key?: string | undefined;
  write?: Write;
  /** Whether an attempt got no definite answer. */
  mayHaveArrived: boolean;
}

interface SendOptions extends CallOptions {
  /** How long the node may hold a long poll. A request with this option does not wait for `maxConcurrency`. */
  holdMs?: number;
}

interface Success<T> {
  value: T;
  status: number;
  url: string;
}

const CLOCK_HEADER = "x-allsource-clock";
const FOUNDING_HEADER = "x-allsource-founding-id";
/** After these requests a node stores a group's position, which must be dated after the output. */
const SETTLES_BATCH = /\/members\/[^/]+\/(ack|retry|park)\?/;
/** Nodes and proxies reject a request line of 8 KiB, so a longer query goes into the body. */
const TARGET_MAX = 8000;
const NODE_TIMEOUT_MAX_MS = 60_000;
/** The node gets this share of an attempt's time, so that its reason arrives before the client gives up. */
const NODE_SHARE = 0.8;
/** Concurrent calls have no order, so their appends to one stream can share a commit. */
const BATCH = {
  method: "POST",
  target: targetOf("/v1/append/batch", {
    query: { ordered: false } satisfies QueryOf<"POST /v1/append/batch">,
  }),
};

export class Transport {
  readonly clock = new Clock();
  readonly urls: readonly string[];
  readonly #options: ClientOptions;
  readonly #timeoutMs: number;
  readonly #attemptTimeoutMs: number;
  readonly #permits: Semaphore;
  readonly #batcher: Batcher | undefined;
  #url: string;
  /** Whether a node has responded, which shows that `urls` lead to nodes. */
  #hasReachedNode = false;
  /** The given founding id, or else the first one seen. The nodes of any other store reject a request with it. */
  #foundingId: string | undefined;

  constructor(options: ClientOptions) {
    const {
      urls,
      token,
      foundingId,
      timeoutMs,
      attemptTimeoutMs,
      maxConcurrency,
      batchAppends,
      fetch,
      onRetry,
      ...others
    } = checkOptions("Client", options);
    rejectUnknown("the client's options", others);
    this.urls = [...new Set([urls ?? []].flat().map(baseUrl))];
    if (!this.urls[0]) throw invalid("urls must have the address of at least one node");
    this.#url = this.urls[0];
    this.#options = { urls, token, foundingId, fetch, onRetry };
    this.#foundingId = typeof foundingId === "string" ? foundingId.trim() : undefined;
    this.#timeoutMs = positive("timeoutMs", timeoutMs ?? 15_000);
    this.#attemptTimeoutMs = positive("attemptTimeoutMs", attemptTimeoutMs ?? 3000);
    this.#permits = new Semaphore(positive("maxConcurrency", maxConcurrency ?? (IS_WORKERD ? Infinity : 64)));
    this.#batcher =
      (batchAppends ?? !IS_WORKERD) ? new Batcher((batch) => this.#postBatch(batch)) : undefined;
  }

  get timeoutMs(): number {
    return this.#timeoutMs;
  }

  get url(): string {
    return this.#url;
  }

  /** Sends a request that can be repeated freely. */
  async request<R extends JsonRoute>(route: R, params: Params<R>, options: SendOptions): Promise<Result<R>> {
    return (await this.#send(prepare(route, params), options, reader(route))).value;
  }

  /** Opens an event stream, and returns it with the address of its node. */
  open<R extends Route>(route: R, params: Params<R>, options: CallOptions) {
    return this.#send(prepare(route, params), { ...options, holdMs: 0 }, async ({ headers, body }) => {
      if (body && headers.get("content-type")?.startsWith("text/event-stream")) return body;
      throw new Error("the response is not an event stream");
    });
  }

  /** Sends a write. `convert` learns whether an earlier call had already committed it. */
  write<R extends JsonRoute, T>(
    route: R,
    params: Params<R>,
    write: Write,
    options: SendOptions,
    convert: (result: Result<R>, isDuplicate: boolean) => T,
  ): Promise<T> {
    const request = { ...prepare(route, params), write };
    if (write.hasEvents && !write.isConditional) request.key = undefined; // their ids identify it
    const send = async (options: CallOptions): Promise<T> => {
      try {
        const { value, status } = await this.#send(request, options, reader(route));
        return convert(value, status === 200 && !request.mayHaveArrived);
      } catch (error) {
        if (error instanceof ErasureIncompleteError) throw error; // its outcome is known
        const isSettled = write.hasEvents && error instanceof RejectedError && settlesAppend(error);
        throw request.mayHaveArrived && !isSettled
          ? new OutcomeUnknownError(error, write.eventIds, retry)
          : error;
      }
    };
    const retry = async (options: CallOptions) => send(checkOptions("retry", options, CALL));
    return send(options);
  }

  /** Throws `UnavailableError` if the node says that it can serve no partition, and there are other nodes. */
  async checkReady(url: string, signal: AbortSignal | undefined): Promise<void> {
    if (this.urls.length === 1) return;
    const probe = prepare("GET /health/ready", {
      query: { partial: true },
    } satisfies Params<"GET /health/ready">);
    const outcome = await this.#attempt(url, probe, this.#attemptTimeoutMs, signal, (response) =>
      response.text(),
    );
    if ("error" in outcome && outcome.error.code === "not_ready") throw outcome.error;
  }

  /** Reports a failure of a node, and stops using that node. */
  failOver(url: string, error: Error): void {
    if (this.#url === url) this.#url = this.#inOrder()[1] ?? url;
    this.#options.onRetry?.(error, url);
  }

  /** All addresses, beginning with the one in use. */
  #inOrder(): string[] {
    const at = this.urls.indexOf(this.#url);
    return [...this.urls.slice(at), ...this.urls.slice(0, at)];
  }

  async #send<T>(request: Request, options: SendOptions, read: Read<T>): Promise<Success<T>> {
    const timeoutMs = positive("timeoutMs", options.timeoutMs ?? this.#timeoutMs);
    const deadline = performance.now() + timeoutMs;
    if (options.holdMs !== undefined) return this.#retry(request, options, deadline + options.holdMs, read);
    if (!(await this.#permits.acquire(timeoutMs, options.signal))) {
      options.signal?.throwIfAborted();
      throw new UnavailableError("queue_full", "the call timed out behind other calls; see maxConcurrency");
    }
    try {
      return await this.#retry(request, options, deadline, read);
    } finally {
      this.#permits.release();
    }
  }

  async #retry<T>(request: Request, options: SendOptions, deadline: number, read: Read<T>) {
    const { signal, holdMs = 0, timeoutMs = this.#timeoutMs } = options;
    const firstLimitMs = Math.min(this.#attemptTimeoutMs, timeoutMs / Math.min(this.urls.length, 2));
    const notBefore = new Map<string, number>();
    let url = this.#url;
    for (let attempt = 0; ; attempt++) {
      signal?.throwIfAborted();
      const round = Math.floor(attempt / this.urls.length);
      const limitMs = Math.min(holdMs + firstLimitMs * 2 ** round, deadline - performance.now());
      const { asked } = this.clock;
      const outcome = await this.#attempt(url, request, limitMs, signal, read, attempt === 0);
      this.#hasReachedNode ||= "value" in outcome || isFromNode(outcome);
      if ("value" in outcome) return outcome;

      const failure = this.#hasReachedNode ? asOutage(outcome) : asWrongAddress(outcome);
      const { error, definite, remedy, waitMs } = this.#learnTime(request, failure, asked);
      request.mayHaveArrived ||= !definite;
      signal?.throwIfAborted();
      if (remedy === "none") throw error;
      if (remedy === "failover") this.failOver(url, error);
      else this.#options.onRetry?.(error, url);

      const now = performance.now();
      const readyAt = (node: string) => Math.max(now, notBefore.get(node) ?? 0);
      notBefore.set(url, now + waitMs);
      if (remedy === "failover") url = this.#inOrder().reduce((a, b) => (readyAt(b) < readyAt(a) ? b : a));
      const retryAt = readyAt(url) + backoffMs(round);
      if (retryAt >= deadline) throw error;
      await within(retryAt - now, signal);
    }
  }

  /** Gives up a timestamp that is too far ahead. If the caller has `asked` for it, the caller must know. */
  #learnTime({ write, mayHaveArrived }: Request, failure: Failure, asked: number): Failure {
    const { code, details } = failure.error;
    if (code !== "timestamp_ahead" || failure.remedy === "wait") return failure;
    this.clock.giveUp(Number(details.after_us), Number(details.now_us));
    const isReported = isTooFarAhead(asked, Number(details.now_us)) && !mayHaveArrived;
    return isReported && write?.eventIds.length ? failure : { ...failure, remedy: "wait" };
  }

  async #attempt<T>(
    url: string,
    request: Request,
    limitMs: number,
    signal: AbortSignal | undefined,
    read: Read<T>,
    mayShare = false,
  ): Promise<Success<T> | Failure> {
    const end = performance.now() + limitMs;
    const isDated = request.write !== undefined || SETTLES_BATCH.test(request.target);
    const after = isDated ? this.clock.seen : 0;
    const authorization = await this.#authorization(limitMs, signal);
    const terms = { authorization, after, limitMs, end, signal };
    const alone = () => this.#exchange(url, request, terms, read);
    const { body, write } = request;
    // Without an event id, only its own key and URL identify an append.
    const stream = write?.eventIds.length ? write.stream : undefined;
    // A signal may hide a deadline, which another append of a batch could make this one miss.
    if (!mayShare || signal || !this.#batcher || stream === undefined || body === null) return alone();
    const attempt = { url, stream, body, key: request.key, authorization, after, limitMs, end };
    return this.#batcher.send(attempt, alone) as Promise<Success<T> | Failure>;
  }

  async #exchange<T>(
    url: string,
    request: Request,
    terms: Terms,
    read: Read<T>,
  ): Promise<Success<T> | Failure> {
    const { authorization, after, limitMs, end, signal } = terms;
    const { method, target, body } = request;
    const headers = this.#headers(body, authorization, after);
    if (method === "QUERY") headers["content-type"] = "application/x-www-form-urlencoded";
    if (request.key) headers["x-allsource-request-key"] = request.key;
    const controller = new AbortController();
    const exchange = async (): Promise<Success<T> | Failure> => {
      const init = { method, headers, body, signal: controller.signal, redirect: "manual" } as const;
      const response = await this.#fetch(url, target, end - performance.now(), init);
      if (isSuccess(response)) return { value: await read(response), status: response.status, url };
      return failureOfResponse(
        url,
        response.status,
        response.headers.get("retry-after"),
        await response.text(),
      );
    };
    try {
      const outcome = await within(end - performance.now(), signal, exchange());
      if (outcome) return outcome;
      throw new Error(`timed out after ${Math.round(limitMs)} ms`);
    } catch (error) {
      controller.abort();
      const failure = failureOfNetwork(url, error);
      return method === "DELETE" && RESENDS_DELETE ? { ...failure, definite: false } : failure;
    }
  }

  async #postBatch({
    url,
    body,
    key,
    authorization,
    after,
    limitMs,
    signal,
  }: BatchRequest): Promise<BatchResponse> {
    const headers = this.#headers(body, authorization, after);
    if (key) headers["x-allsource-request-key"] = key;
    const init = { method: BATCH.method, headers, body, signal, redirect: "manual" } as const;
    const response = await this.#fetch(url, BATCH.target, limitMs, init);
    return {
      status: response.status,
      retryAfter: response.headers.get("retry-after"),
      text: await response.text(),
    };
  }

  async #fetch(url: string, target: string, limitMs: number, init: FetchInit): Promise<FetchResponse> {
    const timeout = Math.ceil(Math.min(Math.max(limitMs * NODE_SHARE, 1), NODE_TIMEOUT_MAX_MS));
    const full = target.startsWith("/v1/") ? `${target}timeout=${timeout}` : target.slice(0, -1);
    const response = await (this.#options.fetch ?? fetch)(url + full, init);
    const theirs = response.headers.get(FOUNDING_HEADER) || undefined;
    this.#foundingId ??= theirs;
    if (theirs !== undefined && theirs !== this.#foundingId) {
      // The request was sent before the id was known.
      throw new Error(
        `it belongs to the store with founding id ${theirs}, not ${this.#foundingId}; correct urls`,
      );
    }
    if (isSuccess(response)) this.clock.advance(Number(response.headers.get(CLOCK_HEADER)));
    return response;
  }

  #headers(body: string | null, authorization: string | undefined, after: number) {
    const headers: Record<string, string> = {};
    if (body !== null) headers["content-type"] = "application/json";
    if (after) headers[CLOCK_HEADER] = String(after);
    if (this.#foundingId !== undefined) headers[FOUNDING_HEADER] = this.#foundingId;
    if (authorization !== undefined) headers.authorization = authorization;
    return headers;
  }

  /** Also checks the other header that the options supply, so that a bad one is not a network failure. */
  async #authorization(limitMs: number, signal: AbortSignal | undefined): Promise<string | undefined> {
    const { token, foundingId } = this.#options;
    if (foundingId !== undefined) headerValue("foundingId", foundingId);
    if (token === undefined) return undefined;
    const get = async () => headerValue("the token", typeof token === "function" ? await token() : token);
    const value = await (typeof token === "function" ? within(limitMs, signal, get()) : get());
    signal?.throwIfAborted();
    if (!value) throw new UnavailableError("unavailable", "the token function did not return in time");
    return `Bearer ${value}`;
  }
}

type Terms = Omit<Attempt, "key" | "url" | "stream" | "body"> & { signal: AbortSignal | undefined };

function isSuccess({ status }: FetchResponse): boolean {
  return status >= 200 && status <= 299;
}

type Read<T> = (response: FetchResponse) => Promise<T>;

function reader<R extends JsonRoute>(route: R): Read<Result<R>> {
  return async (response) => answerOf(route, await response.text());
}

/** Serializes the request once, so that every attempt sends the same bytes. */
function prepare(route: Route, typed: unknown): Request {
  const [method, template] = route.split(" ") as [string, string];
  const params = typed as AnyParams;
  const body = params.body === undefined ? null : stringifyJson(params.body);
  const target = targetOf(template, params);
  if (method === "GET" && target.length > TARGET_MAX) {
    const [path, form = ""] = target.split("?");
    return { method: "QUERY", target: `${path}?`, body: form.slice(0, -1), mayHaveArrived: false };
  }
  const key = method === "GET" ? undefined : newEventId();
  return { method, target, body, key, mayHaveArrived: false };
}

function baseUrl(text: string): string {
  const url = /^https?:\/\//i.test(text) && URL.canParse(text) ? new URL(text) : undefined;
  if (!url || url.username || url.password || url.search || url.hash) {
    throw invalid("each of urls must look like http://localhost:8101, with no credentials and no query");
  }
  return url.origin + url.pathname.replace(/\/+$/, "");
}

/** `fetch` would report a bad value like a network failure, and put it into its message. */
function headerValue(name: string, value: string): string {
  const trimmed = typeof value === "string" ? value.trim() : "";
  if (!/^[!-~]+$/.test(trimmed))
    throw invalid(`${name} must be printable ASCII without spaces, and not empty`);
  return trimmed;
}

export function positive(name: string, value: number): number {
  if (typeof value !== "number" || !(value > 0))
    throw invalid(`${name} must be a number above 0, not ${value}`);
  return value;
}
