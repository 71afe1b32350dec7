/** Erasure by label, which a node carries out one stream at a time. */

import type { CallOptions } from "./errors.js";
import { rejectUnknown } from "./events.js";
import { checkOptions } from "./options.js";
import type { Schemas } from "./routes.js";
import type { Transport } from "./transport.js";

export interface EraseByLabelOptions extends CallOptions {
  /** Only count the events and timers. */
  dryRun?: boolean | undefined;
  /** Only in the streams that begin with one of these. */
  prefixes?: string[];
}

/** What was erased, or would be in a dry run. After a retry, it counts only what was left. */
export interface LabelErasure {
  events: number;
  /** The number of events for each stream. */
  streams: Record<string, number>;
  /** The number of pending timers with the labels, which are cancelled. */
  timers: number;
  /** In a dry run: the user may not read all streams, so the erasure would throw `ErasureIncompleteError`. */
  restricted: boolean;
  /** For a namespace's user, the namespaces that it covers. Absent if it covers the whole store. */
  namespaces?: string[];
}

export async function eraseByLabel(transport: Transport, labels: string[], options: EraseByLabelOptions) {
  const {
    dryRun = false,
    prefixes = [],
    signal,
    timeoutMs = transport.timeoutMs,
    ...others
  } = checkOptions("eraseByLabel", options);
  rejectUnknown("the erasure", others);
  // A key without a value must not select all streams. The server rejects the empty list.
  const params = { body: { labels, dry_run: dryRun, ...("prefixes" in options && { prefixes }) } };
  // Each attempt searches from the start, so the first one gets half of the time.
  const terms = { signal, timeoutMs: timeoutMs / 2, holdMs: timeoutMs / 2 };
  if (dryRun) return erasureOf(await transport.request("POST /v1/erasures", params, terms));
  const write = { eventIds: [], hasEvents: false };
  return transport.write("POST /v1/erasures", params, write, terms, erasureOf);
}

function erasureOf(erased: Schemas["ErasedByLabel"]): LabelErasure {
  const { events, streams, timers = 0, restricted = false, namespaces } = erased;
  return { events, streams, timers, restricted, ...(namespaces && { namespaces }) };
}
