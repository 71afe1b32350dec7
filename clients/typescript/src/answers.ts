/** Tells a node's successful response from a proxy's, such as a maintenance page with the status 200. */

import { parseJson } from "./json.js";
import type { Result, Route } from "./routes.js";

const LEASE = ["member", "lease_ms"] as const;
const REMOVED = ["stream", "position", "token"] as const;
const APPENDED = ["first_position", "last_position", "token"] as const;
const PAGE = ["events", "next_from"] as const;

/** For each route that the client uses, keys that the response of every node has. */
const KEYS = {
  "POST /v1/streams/{stream}/events": APPENDED,
  "POST /v1/append": APPENDED,
  "POST /v1/streams/{stream}/truncate": REMOVED,
  "POST /v1/streams/{stream}/erase": REMOVED,
  "DELETE /v1/streams/{stream}": REMOVED,
  "POST /v1/erasures": ["events", "streams"],
  "GET /v1/streams/{stream}/events": PAGE,
  "GET /v1/tags/{tag}/events": PAGE,
  "GET /v1/log": PAGE,
  "GET /v1/events": PAGE,
  "GET /v1/streams/{stream}": ["current_version", "updated_at"],
  "GET /v1/streams/{stream}/timers": ["timers"],
  "GET /v1/partitions/{partition}/marks/{name}": ["position", "generation"],
  "GET /v1/groups/{name}": ["group", "partitions"],
  "POST /v1/groups/{name}/wait": ["group", "position"],
  "POST /v1/groups/{name}/members": LEASE,
  "POST /v1/groups/{name}/members/{member}/fetch": ["batch", "warnings"],
  "POST /v1/groups/{name}/members/{member}/ack": LEASE,
  "POST /v1/groups/{name}/members/{member}/retry": LEASE,
  "POST /v1/groups/{name}/members/{member}/park": LEASE,
  "POST /v1/groups/{name}/members/{member}/heartbeat": LEASE,
  "DELETE /v1/groups/{name}/members/{member}": LEASE,
} as const satisfies { [R in Route]?: readonly (keyof Result<R>)[] };

export type JsonRoute = keyof typeof KEYS;

/** Parses a response. An error counts like a lost response: the outcome of a write is then unknown. */
export function answerOf<R extends JsonRoute>(route: R, text: string): Result<R> {
  const body = parseJson(text);
  const keys: readonly string[] = KEYS[route];
  if (typeof body === "object" && body !== null && keys.every((key) => key in body)) return body as Result<R>;
  throw new Error(`the response is not that of an allsource node: ${text.slice(0, 200)}`);
}
