/**
 * Puts concurrent appends into one request, because a request costs far more than a small append.
 *
 * A batch carries only the first attempt of each call. Retries go alone, so an append that a node cannot
 * serve holds up the others once at most.
 */

import { type Failure, failureOfNetwork, failureOfResponse } from "./failures.js";
import { newEventId } from "./ids.js";
import { parseJson, stringifyJson } from "./json.js";
import type { Result, Schemas } from "./routes.js";
import { within } from "./waiting.js";

/** The first attempt of an append to one stream. */
export interface Attempt {
  url: string;
  stream: string;
  body: string;
  /** The request key, if the append needs one. */
  key: string | undefined;
  /** The header of that name. A function can return another token for each call. */
  authorization: string | undefined;
  /** The timestamp that the append must follow, or 0. */
  after: number;
  /** The time that the attempt was given, and the `performance.now()` at which it ends. */
  limitMs: number;
  end: number;
}

/** A request with several attempts. */
export interface BatchRequest
  extends Pick<Attempt, "url" | "body" | "key" | "authorization" | "after" | "limitMs"> {
  signal: AbortSignal;
}

export interface BatchResponse {
  status: number;
  retryAfter: string | null;
  text: string;
}

type Outcome = { value: unknown; status: number; url: string } | Failure;

interface Waiting extends Attempt {
  /** Receives the attempt's batch and its index there. Without a batch, the attempt goes alone. */
  start(place?: [Batch, number]): void;
}

interface Batch {
  /** A response that is not a success applies to all attempts. */
  reply: Promise<Schemas["AppendOutcome"][] | BatchResponse>;
  controller: AbortController;
  waiting: number;
}

/** A larger body gains little from a batch, and would delay the others. */
const BODY_LENGTH_MAX = 16 << 10;
/** In UTF-8, a batch stays below the megabyte that proxies commonly allow. */
const BATCH_LENGTH_MAX = 256 << 10;
/** A node stores this many rejections of a batch, so that a copy of it gets them too. */
const KEYED_MAX = 32;
const APPENDS_MAX = 256;
/** With this many requests in flight, further appends collect until one ends, or for `COLLECT_MS`. */
const BUSY_FROM = 4;
const COLLECT_MS = 1;
/** A proxy that does not pass the route on. Its rules may change, so it is tried again. */
const LACKS_ROUTE = new Set([403, 404, 405, 501]);
const TRY_AGAIN_MS = 60_000;
/** Rejections of a whole batch that need not be true of each append. */
const NOT_AS_BATCH = new Set([400, 401, 413, ...LACKS_ROUTE]);
/** A batch gets this share of the time, so that a slow append leaves enough for the others' results to arrive. */
const BATCH_SHARE = 0.6;

export class Batcher {
  readonly #post: (request: BatchRequest) => Promise<BatchResponse>;
  readonly #aloneUntil = new Map<string, number>();
  #waiting: Waiting[] = [];
  #inFlight = 0;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(post: (request: BatchRequest) => Promise<BatchResponse>) {
    this.#post = post;
  }

  /** Makes the attempt in a batch, or by calling `alone`, and returns the outcome of this attempt only. */
  async send<T>(attempt: Attempt, alone: () => Promise<T>): Promise<T | Outcome> {
    const { url, body } = attempt;
    if (body.length > BODY_LENGTH_MAX || performance.now() < (this.#aloneUntil.get(url) ?? 0)) return alone();
    const place = await new Promise<[Batch, number] | undefined>((start) => this.#add({ ...attempt, start }));
    if (place) {
      const outcome = await outcomeIn(...place, attempt);
      if (outcome) return outcome;
      this.#inFlight++;
    }
    try {
      return await alone();
    } finally {
      this.#ended();
    }
  }

  #add(attempt: Waiting): void {
    if (this.#waiting.push(attempt) > 1) return;
    if (this.#inFlight < BUSY_FROM) queueMicrotask(() => this.#flush());
    else this.#timer = setTimeout(() => this.#flush(), COLLECT_MS);
  }

  #ended(): void {
    if (--this.#inFlight < BUSY_FROM && this.#timer !== undefined) this.#flush();
  }

  #flush(): void {
    const groups = groupsOf(this.#waiting);
    clearTimeout(this.#timer);
    this.#timer = undefined;
    this.#waiting = [];
    for (const group of groups) {
      this.#inFlight++;
      if (group.length === 1) {
        group[0].start();
        continue;
      }
      const controller = new AbortController();
      const batch = { reply: this.#exchange(group, controller.signal), controller, waiting: group.length };
      batch.reply.catch(() => {}).then(() => this.#ended());
      for (const [index, attempt] of group.entries()) attempt.start([batch, index]);
    }
  }

  async #exchange(group: Group, signal: AbortSignal): Batch["reply"] {
    const { url, authorization } = group[0];
    const items = group.map(({ stream, body }) => `{"stream":${JSON.stringify(stream)},"append":${body}}`);
    const after = Math.max(...group.map(({ after }) => after));
    const limitMs = BATCH_SHARE * (Math.min(...group.map(({ end }) => end)) - performance.now());
    const body = `{"appends":[${items.join(",")}]}`;
    const key = group.some((attempt) => attempt.key) ? newEventId() : undefined;
    const posted = this.#post({ url, body, key, authorization, after, limitMs, signal });
    const response = await within(Infinity, signal, posted); // a `fetch` may ignore its signal
    if (!response) throw new Error("every call has given up");
    if (LACKS_ROUTE.has(response.status)) this.#aloneUntil.set(url, performance.now() + TRY_AGAIN_MS);
    if (response.status < 200 || response.status > 299) return response;
    const { outcomes } = parseJson(response.text) as Result<"POST /v1/append/batch"> & { outcomes?: unknown };
    if (Array.isArray(outcomes) && outcomes.length === group.length) return outcomes;
    throw new Error("the response does not have an outcome for each append");
  }
}

type Group = [Waiting, ...Waiting[]];

/**
 * Divides attempts into requests. A node responds within the shortest time limit of a request, so those
 * in one request have nearly the same.
 */
function groupsOf(attempts: readonly Waiting[]): Group[] {
  const groups: Group[] = [];
  const open = new Map<string, { group: Group; length: number; keyed: number }>();
  const now = performance.now();
  for (const attempt of attempts) {
    const { url, authorization, limitMs, end, stream, body } = attempt;
    if (end - now < limitMs / 2) {
      groups.push([attempt]);
      continue;
    }
    const key = `${Math.ceil(8 * Math.log2(limitMs))} ${url} ${authorization}`;
    const length = stream.length + body.length;
    const last = open.get(key);
    const keyed = attempt.key ? 1 : 0;
    if (
      last &&
      last.group.length < APPENDS_MAX &&
      last.length + length <= BATCH_LENGTH_MAX &&
      last.keyed + keyed <= KEYED_MAX
    ) {
      last.group.push(attempt);
      last.length += length;
      last.keyed += keyed;
    } else {
      const group: Group = [attempt];
      groups.push(group);
      open.set(key, { group, length, keyed });
    }
  }
  return groups;
}

/** Waits for one attempt's outcome. There is none if the batch had no effect, and the append must go alone. */
async function outcomeIn(batch: Batch, index: number, attempt: Attempt): Promise<Outcome | undefined> {
  const { url, limitMs, end } = attempt;
  try {
    const reply = await within(end - performance.now(), undefined, batch.reply);
    if (!reply) throw new Error(`timed out after ${Math.round(limitMs)} ms`);
    if (!Array.isArray(reply)) {
      if (NOT_AS_BATCH.has(reply.status)) return undefined;
      return failureOfResponse(url, reply.status, reply.retryAfter, reply.text);
    }
    const { status, result, error, retry_after } = reply[index] as Schemas["AppendOutcome"];
    if (result) return { value: result, status, url };
    return failureOfResponse(url, status, String(retry_after ?? ""), stringifyJson(error));
  } catch (error) {
    if (--batch.waiting === 0) batch.controller.abort();
    return failureOfNetwork(url, error);
  }
}
