/** How far a consumer group has come: its state, and the wait for an append. */

import { type CallOptions, invalid } from "./errors.js";
import { rejectUnknown } from "./events.js";
import { checkOptions } from "./options.js";
import type { ConsistencyOptions } from "./reads.js";
import type { Schemas } from "./routes.js";
import { positive, type Transport } from "./transport.js";
import type { AppendResult } from "./writes.js";

type CamelKey<K> = K extends `${infer A}_${infer B}` ? `${A}${Capitalize<CamelKey<B>>}` : K;
type Camel<T> = T extends (infer Item)[]
  ? Camel<Item>[]
  : T extends object
    ? { [K in keyof T as CamelKey<K>]: Camel<T[K]> }
    : T;

/** The keys of `GET /v1/groups/{name}`, in camel case. */
export type GroupState = Camel<Schemas["GroupDetails"]>;

export type GroupStateOptions = Omit<ConsistencyOptions, "token">;

export interface WaitOptions extends CallOptions {
  /** How long to wait for the group, up to 60000. The default is 5000. `timeoutMs` comes on top. */
  waitMs?: number | undefined;
}

/** The result of `append` or `appendMany`. */
export type Appended = Pick<AppendResult, "partition" | "firstPosition" | "lastPosition" | "token">;

export async function groupState(transport: Transport, name: string, options: GroupStateOptions) {
  const { consistency, signal, timeoutMs, ...others } = checkOptions("groupState", options);
  rejectUnknown("the options of groupState", others);
  const params = { path: { name }, query: { consistency } };
  return camel(await transport.request("GET /v1/groups/{name}", params, { signal, timeoutMs })) as GroupState;
}

export async function waitFor(transport: Transport, name: string, appended: Appended, options: WaitOptions) {
  const { waitMs = 5000, signal, timeoutMs, ...others } = checkOptions("waitFor", options);
  rejectUnknown("the options of waitFor", others);
  if (typeof appended?.lastPosition !== "number") throw invalid("waitFor takes the result of an append");
  const { partition, firstPosition, lastPosition, token } = appended;
  const holdMs = Math.ceil(positive("waitMs", waitMs));
  await transport.request(
    "POST /v1/groups/{name}/wait",
    {
      path: { name },
      query: { wait: `${holdMs}ms` },
      body: { partition, first_position: firstPosition, last_position: lastPosition, token },
    },
    { signal, timeoutMs, holdMs },
  );
}

function camel(value: unknown): unknown {
  if (Array.isArray(value)) return value.map(camel);
  if (typeof value !== "object" || value === null) return value;
  const rename = (key: string) => key.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
  return Object.fromEntries(Object.entries(value).map(([key, each]) => [rename(key), camel(each)]));
}
