/** A scripted `fetch`, and the responses that nodes and networks produce. */

import assert from "node:assert/strict";
import { Client, type ClientOptions, type FetchInit } from "../src/index.js";

export interface Sent extends FetchInit {
  node: string;
  path: string;
  query: URLSearchParams;
  // biome-ignore lint/suspicious/noExplicitAny: tests look at any field
  json: any;
}

export type Reply = (request: Sent) => Response | Promise<Response>;

/** A client of the nodes a, b and c. Its requests get the replies in order, and the last one repeats. */
export function scripted(replies: Reply[], options: Partial<ClientOptions> = {}) {
  const sent: Sent[] = [];
  const client = new Client({
    urls: ["http://a", "http://b", "http://c"],
    timeoutMs: 60_000,
    attemptTimeoutMs: 30_000,
    async fetch(url, init) {
      const { host, pathname, searchParams } = new URL(url);
      const json = init.method !== "QUERY" && init.body && JSON.parse(init.body);
      const request = { ...init, node: host, path: pathname, query: searchParams, json };
      const reply = replies[Math.min(sent.push(request), replies.length) - 1];
      assert(reply);
      return reply(request);
    },
    ...options,
  });
  return { client, sent, nodes: () => sent.map(({ node }) => node).join("") };
}

export function ok(body: unknown, status = 200, headers: Record<string, string> = {}): Reply {
  return () => new Response(JSON.stringify(body), { status, headers });
}

export function refusal(status: number, error: string, details = {}, headers = {}): Reply {
  const definite = status !== 504 && status !== 500;
  return ok({ error, message: error, definite, ...details }, status, headers);
}

export function networkError(cause?: object): Reply {
  return () => Promise.reject(new TypeError("fetch failed", { cause }));
}

export const APPENDED = {
  stream: "s",
  streams: [],
  first_version: 1,
  last_version: 1,
  partition: 0,
  first_position: 1,
  last_position: 1,
  token: "0:1",
};
export const removed = ok({ stream: "s", partition: 0, position: 1, token: "0:1" });
export const appended = ok(APPENDED, 201);
export const refused = networkError({ code: "ECONNREFUSED", syscall: "connect" });
export const reset = networkError({ code: "ECONNRESET", syscall: "read" });
export const hang: Reply = () => new Promise(() => {});
/** An unavailable node that asks for a longer wait than any call has. */
export const busy = refusal(503, "no_majority", {}, { "retry-after": "3600" });
export const EVENT = { type: "T", data: 1 };

export function stored(version: number, timestamp = "2026-01-31T12:00:00.000001Z") {
  const place = { stream: "s", version, partition: 0, position: version };
  return { id: `id-${version}`, ...place, type: "T", timestamp, data: version, metadata: null };
}

/** The error with which a promise is rejected, which must be of this class. */
export async function failure<E>(promise: Promise<unknown>, kind: new (...args: never[]) => E): Promise<E> {
  const error = await promise.then(
    () => assert.fail("it succeeded"),
    (thrown: unknown) => thrown,
  );
  assert(error instanceof kind, `unexpected error: ${error}`);
  return error;
}

export async function collect<T>(items: AsyncIterable<T>, count = Infinity): Promise<T[]> {
  const collected: T[] = [];
  for await (const item of items) if (collected.push(item) === count) break;
  return collected;
}
