/**
 * Reads an event's causes and effects, by the rules of `allsource why` (cli/events/why.py and cli/events/cause_tree.py).
 * Any writer can put anything into the metadata, so links can be malformed or form cycles. Nothing here recurses.
 */
import { request } from "../../lib/api.js";
import { canRead } from "./grants.js";
import { members, parseEvents } from "./json.js";
import { PAGE_CHARACTERS, READS_PER_PAGE, Source } from "./source.js";

/** Each cause takes a request. */
const CAUSES_MAX = 100;
const LATER_EVENTS_MAX = 500;
const CORRELATION_LABEL = "correlation:";
const LABEL_BYTES_MAX = 128;
const EVENT_ID = /^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/i;

/**
 * @typedef {{id: string, stream?: string, version?: number}} Link What an event records about its cause.
 * @typedef {{gap: string} & Partial<Link>} Gap Stands for a cause that cannot be shown; `gap` is the reason.
 * @typedef {{depth: number, item: object}} Row An event or a gap, below the nearest earlier row of less depth.
 */

/** The JSON text of each member of an event's metadata, by key. */
export function metadataOf(event) {
  return event.erased || event.metadata_encoding === "base64" ? new Map() : members(event.metadata);
}

/** @returns {?(Link|Gap)} Null if the event names no cause, and a gap if that name is not an event id. */
export function linkOf(event) {
  const metadata = metadataOf(event);
  if ((metadata.get("causation_id") ?? "null") === "null") return null;
  const [id, stream] = ["causation_id", "causation_stream"].map((key) => textIn(metadata, key));
  if (!EVENT_ID.test(id)) return { gap: "invalid" };
  const version = metadata.get("causation_version");
  const hasPlace = isName(stream) && /^[1-9]\d*$/.test(version) && Number.isSafeInteger(Number(version));
  return { id: id.toLowerCase(), ...(hasPlace && { stream, version: Number(version) }) };
}

/** The `correlation_id` that the event's effects get: its own if that fits into a label, or its id. */
export function correlationOf(event) {
  const own = textIn(metadataOf(event), "correlation_id");
  return own && isName(CORRELATION_LABEL + own) ? own : event.id;
}

function textIn(metadata, key) {
  return metadata.get(key)?.startsWith('"') ? JSON.parse(metadata.get(key)) : "";
}

function isName(text) {
  const isInvalid = /^$|[\p{Cc}\p{Cs}]|^\p{White_Space}|\p{White_Space}$/u.test(text);
  return !isInvalid && new TextEncoder().encode(text).length <= LABEL_BYTES_MAX;
}

/** The `causes`, oldest first, the rows of `effects` and of `possible` ones, and the `label` of the search. */
export async function explain(event, signal) {
  const label = CORRELATION_LABEL + correlationOf(event);
  const [causes, { later, ...search }] = await Promise.all([causesOf(event, signal), laterEvents(event, label, signal)]);
  const gaps = await complete(event, causes, later, signal);
  return { causes, ...effectsOf(event, later, gaps), label, ...search };
}

async function causesOf(event, signal) {
  const [chain, seen] = [[], new Set([event.id])];
  for (let oldest = event, link = linkOf(event); link; link = linkOf(oldest)) {
    const reason = link.gap ?? (seen.has(link.id) ? "cycle" : chain.length === CAUSES_MAX && "limit");
    const cause = reason ? { ...link, gap: reason } : await follow(link, signal);
    chain.push(cause);
    if (cause.gap) {
      // The correlation id is usually the id of the first cause, which says most about the reason.
      const firstId = correlationOf(oldest).toLowerCase();
      const first = EVENT_ID.test(firstId) && !seen.has(firstId) && firstId !== cause.id && (await indexed(firstId, signal));
      if (first) chain.push(first);
      break;
    }
    seen.add(cause.id);
    oldest = cause;
  }
  return chain.reverse();
}

async function laterEvents(event, label, signal) {
  const later = [];
  let [from, size, isRestricted] = [null, 0, false];
  for (let reads = 0; reads < READS_PER_PAGE; reads += 1) {
    const query = { label, since: event.timestamp, limit: LATER_EVENTS_MAX - later.length, from };
    const page = await eventsAt("/v1/events", query, signal);
    later.push(...page.events);
    [from, size, isRestricted] = [page.next_from, size + page.size, page.restricted];
    if (!from || later.length >= LATER_EVENTS_MAX || size > PAGE_CHARACTERS) break;
  }
  return { later, hasMore: Boolean(from), isRestricted };
}

/** Add to `later` those of their causes that only lack the label, and return gaps for the others. */
async function complete(event, causes, later, signal) {
  const known = new Set([event, ...causes, ...later].map(({ id }) => id));
  const gaps = [];
  let reads = 0;
  for (const each of later) { // it also visits the events that it adds
    const link = linkOf(each);
    if (!link?.id || known.has(link.id)) continue;
    known.add(link.id);
    const cause = ++reads > CAUSES_MAX ? { ...link, gap: "limit" } : await follow(link, signal);
    if (cause.gap) gaps.push(cause);
    else if (cause.timestamp >= event.timestamp) later.push(cause);
  }
  return gaps;
}

/** A gap has lost its own link, so it certainly descends from the event only if that begins the correlation. */
function effectsOf(event, later, gaps) {
  const children = new Map();
  for (const each of later) {
    const id = each.id !== event.id && linkOf(each)?.id;
    if (id) children.set(id, [...(children.get(id) ?? []), each]);
  }
  const take = ({ id }) => { // each list is used once, which ends cycles
    const below = children.get(id) ?? [];
    children.delete(id);
    return below;
  };
  const rowsOf = (tops) => {
    const [rows, pending] = [[], tops.map((item) => ({ depth: 1, item })).reverse()];
    while (pending.length) {
      const row = pending.pop();
      rows.push(row);
      pending.push(...take(row.item).map((item) => ({ depth: row.depth + 1, item })).reverse());
    }
    return rows;
  };
  const [effects, belowGaps] = [rowsOf(take(event)), rowsOf(gaps)];
  return correlationOf(event) === event.id ? { effects: [...effects, ...belowGaps], possible: [] } : { effects, possible: belowGaps };
}

async function follow(link, signal) {
  if (!link.stream) return (await indexed(link.id, signal)) ?? { ...link, gap: "unplaced" };
  const source = new Source("stream", link.stream);
  if (!canRead(source)) return { ...link, gap: "hidden" };
  let cause;
  try {
    cause = await source.event(link.version, signal);
  } catch (error) {
    if (error.status === 403) return { ...link, gap: "hidden" };
    if (![400, 404, 410].includes(error.status)) throw error;
  }
  if (cause?.id === link.id) return cause.erased ? { ...link, gap: "erased" } : cause;
  // An import can store an event in another place.
  return (await indexed(link.id, signal)) ?? { ...link, gap: cause ? "replaced" : "deleted" };
}

/** The event with this id, if it is not erased and can be found without a scan of the store. */
async function indexed(id, signal) {
  return (await eventsAt(`/v1/ids/${id}/events`, {}, signal)).events.find((event) => !event.erased);
}

async function eventsAt(path, query, signal) {
  const text = await (await request("GET", path, { query, signal })).text();
  return { ...parseEvents(text), size: text.length };
}
