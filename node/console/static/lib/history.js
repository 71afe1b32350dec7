/**
 * The cluster's recent history, merged from responses of GET /v1/cluster/activity. Pure.
 *
 * The responses may come from different nodes. A new node's account replaces only the last seconds of the old
 * one, so the history survives the loss and the restart of a node, and the figures of past incidents stay put.
 *
 * @typedef {{time: number, value: string|null|undefined, term?: number}[]} Track
 *   Each value holds until the next step. It is undefined where it is unknown; a leader is null where there is none.
 * @typedef {object} History
 * @property {number} since
 * @property {number} now
 * @property {Track[]} leaders By partition.
 * @property {Map<string, Track>} nodes The states of the nodes. One that is down although it runs has its fault, such as "empty disk".
 * @property {{time_ms: number, nodes: object}[]} samples
 * @property {number} interval The time between two samples.
 * @property {object[]} lag
 * @property {boolean} redacted The user may see neither samples nor lag.
 * @property {string} cursor
 * @property {string} node The node that reported last.
 */

/** An open page keeps more than the 15 minutes that a node keeps. */
export const KEPT_MS = 3600_000;
/** How long a node may take to notice a failure, or to learn all leaders after its return. */
const SETTLING_MS = 5000;

/**
 * @param {?History} history
 * @returns {History} The history with a response added.
 */
export function merged(history, response) {
  const { complete, now_ms: now } = response;
  let { leaders, nodes } = withChanges(complete ? initialTracks(response) : history, response.changes);
  // The peers of a paused node have gone on without it.
  if (nodes.size > 1) leaders = leaders.map((track) => pausesOf(response).reduce(withUnknown, track));
  if (complete && history) {
    const end = Math.min(history.now, now); // the clock may have stepped back
    const cut = Math.max(response.since_ms, end - SETTLING_MS, Math.min(end, reliableFrom(history, response.node)));
    // Without an unknown moment in a node's row, a return just after the last response still ends its absence.
    const statesEnd = cut - history.now < SETTLING_MS ? cut : history.now;
    const states = (id) => joined(history.nodes.get(id) ?? [], statesEnd, nodes.get(id) ?? [], cut);
    const ids = new Set([...history.nodes.keys(), ...nodes.keys()]);
    leaders = leaders.map((track, partition) => joined(history.leaders[partition] ?? [], history.now, track, cut));
    nodes = new Map([...ids].map((id) => [id, states(id)]));
  }

  const since = Math.max(Math.min(history?.since ?? Infinity, response.since_ms), now - KEPT_MS);
  const firstNew = response.samples[0]?.time_ms ?? Infinity;
  const old = response.redacted ? [] : (history?.samples ?? []);
  const isOlder = (time) => time >= since && time <= now && time < firstNew - response.interval_ms / 2;
  const isMember = ([, track]) => track.some((step) => step.value && step.value !== "removed");
  return {
    since,
    now,
    leaders: leaders.map((track) => trimmed(track, since)),
    nodes: new Map([...nodes].map(([id, track]) => [id, trimmed(track, since)]).filter(isMember)),
    samples: [...old.filter((sample) => isOlder(sample.time_ms)), ...response.samples],
    interval: response.interval_ms,
    lag: response.lag,
    redacted: response.redacted,
    cursor: response.cursor,
    node: response.node,
  };
}

/** How much of the time after `from` a response cannot account for, because its node had not started or was paused. */
export function unseenMs(response, from) {
  const gaps = [{ start: from, end: response.since_ms }, ...pausesOf(response).map(({ start, end }) => ({ start, end: end + SETTLING_MS }))];
  return gaps.reduce((sum, { start, end }) => sum + Math.max(0, end - Math.max(start, from)), 0);
}

/** A node lists itself as down, without a fault, for the time in which its process did not run. */
function pausesOf({ node, changes, now_ms: now }) {
  const track = changes.filter((change) => change.node === node).map(({ time_ms: time, state, fault }) => ({ time, value: fault || state }));
  return spans(track, now).filter((span) => span.value === "down").map((span) => ({ ...span, node }));
}

/** A node that resumes needs a moment to learn who has taken its partitions. */
function withUnknown(track, { node, start, end: resumedAt }) {
  const isOther = ({ value }) => value && value !== node;
  const successor = !isOther(track.findLast((step) => step.time <= resumedAt) ?? {}) &&
    track.find((step) => isOther(step) && step.time > resumedAt && step.time < resumedAt + SETTLING_MS);
  const end = successor ? successor.time : resumedAt;
  const resumed = { ...track.findLast((step) => step.time <= end), time: end };
  return [...track.filter((step) => step.time < start), { time: start, value: undefined }, resumed, ...track.filter((step) => step.time > end)];
}

function initialTracks({ initial, since_ms: time }) {
  return {
    leaders: initial.leaders.map((value) => [{ time, value }]),
    nodes: new Map(Object.entries(initial.nodes).map(([id, state]) => [id, [{ time, value: initial.faults[id] || state }]])),
  };
}

function withChanges(tracks, changes) {
  const leaders = tracks.leaders.map((track) => [...track]);
  const nodes = new Map([...tracks.nodes].map(([id, track]) => [id, [...track]]));
  for (const { kind, time_ms: time, partition, leader, term, node, state, fault } of changes) {
    if (kind === "leader") add(leaders[partition], { time, value: leader, term });
    if (kind !== "node") continue;
    if (!nodes.has(node)) nodes.set(node, []);
    add(nodes.get(node), { time, value: fault || state });
  }
  return { leaders, nodes };
}

/** A node that was paused or cut off saw no leaders, although the others had some. Their account is better. */
function reliableFrom(history, node) {
  const absence = spans(history.nodes.get(node) ?? [], history.now).findLast((span) => span.value === "down");
  return absence ? absence.end + SETTLING_MS : 0;
}

/** The old track from its start until `cut`, and the fresh one before and after. A time that neither covers is unknown. */
function joined(old, oldEnd, fresh, cut) {
  const track = fresh.filter((step) => step.time < Math.min(old[0]?.time ?? cut, cut));
  for (const step of old) if (step.time < cut) add(track, step);
  if (track.length && oldEnd < cut) add(track, { time: oldEnd, value: undefined });
  add(track, { ...fresh.findLast((step) => step.time <= cut), time: cut });
  for (const step of fresh) if (step.time > cut) add(track, step);
  return track;
}

function add(track, step) {
  const last = track.at(-1);
  if (last && last.value === step.value) return;
  track.push({ ...step, time: Math.max(step.time, last?.time ?? 0) });
}

function trimmed(track, since) {
  return track.slice(Math.max(0, track.findLastIndex((step) => step.time < since)));
}

/** A track's known values as `{start, end, value, term}`. The last one ends at `now`. */
export function spans(track, now) {
  return track
    .map(({ time, value, term }, index) => ({ start: time, end: track[index + 1]?.time ?? now, value, term }))
    .filter((span) => span.value !== undefined);
}

/** The last `seconds` of the history, or all of it if it is shorter. A young history fills its first minute. */
export function lastSeconds(history, seconds) {
  const from = Math.max(history.since, history.now - 1000 * seconds);
  return { from, to: Math.max(history.now, from + 60_000) };
}
