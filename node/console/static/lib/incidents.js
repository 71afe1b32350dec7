/**
 * Turns the changes of leaders and node states into incidents: what happened, and what it cost. Pure.
 *
 * @typedef {object} Outage A partition's time without a leader, and so without writes.
 * @property {number} partition
 * @property {number} start
 * @property {number} end The present, if it is open.
 * @property {boolean} isOpen
 * @property {string|undefined} before The leader before it, if that is known.
 * @property {string|undefined} after
 * @property {number|undefined} term The term of the leader after it.
 *
 * @typedef {object} Incident
 * @property {number} time
 * @property {"loss"|"stop"|"return"|"removal"|"empty"|"election"|"reassignment"|"readmission"} kind
 * @property {string|null} node
 * @property {Outage[]} outages
 * @property {Outage[]} related The planned transfers of leadership just before and after a loss.
 * @property {number} pause The longest of the outages.
 * @property {boolean} isOpen Whether a partition still has no leader.
 * @property {string} cause The first sentence.
 * @property {string} effect Further sentences; may be empty.
 */

import { duration, plural } from "./format.js";
import { listed } from "./words.js";

/** A node and its partitions are seen to fail at almost the same time. */
const TOGETHER_MS = 1000;
/** The longest pause between changes that belong to one incident. */
const RELATED_MS = 5000;
/** A node that is back gets its partitions when it has caught up. */
const CATCH_UP_MS = 120_000;
/** By fault that explains an absence: the first sentences of its beginning and of its end. */
const FAULTS = new Map([
  ["log stopped", (node) => [`The disk of ${node} became so full that its log stopped.`, `${node} had disk space again`]],
  ["disk hangs", (node) => [`The disk of ${node} hung.`, `The disk of ${node} responded again`]],
  ["database outage", (node) => [`${node} had a database outage.`, `${node} had its database again`]],
]);

/** @returns {Outage[]} In the order of their starts. A direct change of leader is an outage of no length. */
export function outagesOf({ leaders, now }) {
  const ofTrack = (track, partition) =>
    track.flatMap(({ time: start, value, term }, index) => {
      const [before, next] = [track[index - 1]?.value, track[index + 1]];
      if (value === null) {
        return { partition, start, end: next?.time ?? now, isOpen: !next, before, after: next?.value, term: next?.term };
      }
      return value && before ? { partition, start, end: start, isOpen: false, before, after: value, term } : [];
    });
  return leaders.flatMap(ofTrack).sort((a, b) => a.start - b.start);
}

/** @returns {Incident[]} The newest first. Each outage is among the `outages` or the `related` of exactly one. */
export function incidentsOf(history) {
  const absences = [...history.nodes].flatMap(([node, track]) => absencesOf(node, track)).sort((a, b) => a.start - b.start);
  const isUnseen = ({ start }) => history.leaders.some((track) => track.some((step) => step.time === start && step.value === undefined));
  const losses = absences.filter((one) => one.wasUp).map((one) => ({ ...one, isUnseen: isUnseen(one), outages: [], handedOver: [], rebalanced: [] }));
  let rest = outagesOf(history);
  const assign = (list, findOwner) => {
    rest = rest.filter((outage) => {
      const owner = findOwner(outage);
      owner?.[list].push(outage);
      return !owner;
    });
  };

  assign("outages", (outage) =>
    losses.find((loss) => lostLeader(loss, outage)) ?? losses.findLast((loss) => lostQuorum(loss, outage)));
  // A node that was only suspected for a moment, without consequences, is not an incident.
  const noticed = losses.filter((loss) => loss.isDown || loss.outages.length);
  const returns = [...noticed, ...absences.filter((one) => !one.wasUp && one.isDown)]
    .filter((one) => one.next === "up")
    .map((one) => ({ ...one, outages: [] }))
    .sort((a, b) => a.end - b.end);
  const leaderless = noticed.filter((loss) => !loss.isUnseen && !loss.outages.some((outage) => outage.before === loss.node));
  assign("handedOver", (outage) => leaderless.find((loss) => handedOver(loss, outage)));
  assign("rebalanced", (outage) => noticed.findLast((loss) => rebalanced(loss, outage)));
  assign("outages", (outage) => returns.findLast((back) => tookOver(back, outage)));

  return [
    ...noticed.map(lossIncident),
    ...returns.map(returnIncident),
    ...[...history.nodes].flatMap(([node, track]) => [...removalIncidents(node, track), ...emptyDiskIncidents(node, track)]),
    ...bursts(rest).map(electionIncident),
  ].sort((a, b) => b.time - a.time);
}

/** The time range that shows an incident in detail. */
export function closeUp({ time, outages }) {
  const start = outages.reduce((first, one) => Math.min(first, one.start), time);
  const end = outages.reduce((last, one) => Math.max(last, one.end), time);
  const margin = outages.length ? Math.max(10, Math.round((end - start) / 2)) : RELATED_MS;
  return { from: start - margin, to: end + margin };
}

/**
 * The periods in which a node was not up. `next` is the state that ended one. A `fault` may be known only after a
 * silence, and then explains it. A node that goes down with a fault begins another period.
 */
function absencesOf(node, track) {
  const found = [];
  let open = null;
  track.forEach(({ time, value }, index) => {
    const [isAbsent, before] = [![undefined, "up", "removed"].includes(value), track[index - 1]?.value];
    // A node that was down may start with a full disk.
    const isAnother = open?.fault ? !FAULTS.has(value) : open?.isDown && value === "log stopped";
    if (open && (!isAbsent || isAnother)) {
      Object.assign(open, { end: time, next: value });
      open = null;
    }
    if (!isAbsent) return;
    if (!open) found.push((open = { node, start: time, end: Infinity, wasUp: before === "up" || FAULTS.has(before) }));
    open.isDown ||= value !== "suspect";
    if (FAULTS.has(value)) open.fault = value;
  });
  return found;
}

function lostLeader(loss, { before, start, end }) {
  return before === loss.node && start >= loss.start - TOGETHER_MS && start < loss.end && end > loss.start;
}

/** A surviving leader stepped down, and no election followed soon. */
function lostQuorum(loss, { start, end, isOpen }) {
  const followed = start >= loss.start - TOGETHER_MS && start < Math.min(loss.start + RELATED_MS, loss.end);
  return followed && (isOpen || end >= loss.end || end - start > TOGETHER_MS);
}

function handedOver(loss, { before, end }) {
  return before === loss.node && end <= loss.start && end > loss.start - RELATED_MS;
}

/** The first survivor that can win an election does, and then passes a share of the partitions on. */
function rebalanced(loss, { partition, start, after }) {
  const follows = (one) => one.partition === partition && start >= one.end && start < one.end + RELATED_MS;
  return Boolean(after) && after !== loss.node && loss.outages.some(follows);
}

/** After its share, which arrives in one burst, a node takes over partitions only for other reasons. */
function tookOver(back, { after, end }) {
  const until = back.outages.length ? back.outages.at(-1).end + RELATED_MS : back.end + CATCH_UP_MS;
  return after === back.node && end >= back.end && end < until;
}

/** Outages in the order of their starts, split where nothing happened for a while. */
function bursts(outages) {
  const found = [];
  for (const outage of outages) {
    if (found.length && outage.start - found.at(-1).at(-1).start < RELATED_MS) found.at(-1).push(outage);
    else found.push([outage]);
  }
  return found;
}

function lossIncident({ node, start, isDown, isUnseen, fault, outages, handedOver: given, rebalanced: moved }) {
  const effect = [
    given.length && `It first handed over ${transferred(given)}.`,
    recovery(outages),
    moved.length && `Rebalancing then moved ${transferred(moved)}.`,
  ].filter(Boolean).join(" ");
  if (given.length && !outages.length && !fault) return incident("stop", start, node, given, `${node} stopped.`, effect);
  const cause = fault ? FAULTS.get(fault)(node)[0] : `${node} ${given.length ? "stopped" : isDown ? "went down" : "did not respond for a moment"}.`;
  const otherwise = isUnseen ? "The leaders of that time are unknown." : "No partition changed its leader.";
  const found = incident("loss", start, node, outages, cause, effect || otherwise);
  return { ...found, related: [...given, ...moved] };
}

function returnIncident({ node, start, end, wasUp, fault, outages }) {
  const after = wasUp ? ` after ${duration(end - start)}` : "";
  const cause = `${fault ? FAULTS.get(fault)(node)[1] : `${node} ${wasUp ? "was back" : "came up"}`}${after}.`;
  return incident("return", end, node, outages, cause, outages.length ? `It took over ${transferred(outages)}.` : "");
}

function removalIncidents(node, track) {
  return track
    .filter((step) => step.value === "removed")
    .map((step) => incident("removal", step.time, node, [], `${node} left the cluster.`, ""));
}

function emptyDiskIncidents(node, track) {
  return track
    .filter((step) => step.value === "empty disk")
    .map((step) => incident("empty", step.time, node, [], `${node} ran with an empty disk.`, ""));
}

function electionIncident(outages) {
  const leaders = [...new Set(outages.map((one) => one.after).filter(Boolean))].sort();
  const cause = leaders.length ? `Leadership went to ${listed(leaders)}.` : "Writes stopped.";
  return incident("election", outages[0].start, null, outages, cause, recovery(outages));
}

/** @returns {Incident} */
export function incident(kind, time, node, outages, cause, effect) {
  const isOpen = outages.some((one) => one.isOpen);
  return { kind, time, node, outages, related: [], pause: longest(outages), isOpen, cause, effect };
}

function recovery(outages) {
  const ended = outages.filter((one) => one.after);
  const sentence = (some, one, many = one) => {
    const number = partitionCount(some);
    // An outage that began or ended outside the known history is longer than what was seen of it.
    const isPartial = some.some(({ before, after, isOpen }) => !before || !(after || isOpen));
    const length = `${isPartial ? "at least " : ""}${pauseText(longest(some))}`;
    return number ? [`${plural(number, "partition")} ${number === 1 ? one : many} ${length}.`] : [];
  };
  return [
    ...sentence(ended.filter((one) => one.after !== one.before), "had a new leader after", "had new leaders after"),
    ...sentence(ended.filter((one) => one.after === one.before), "had the same leader again after"),
    ...sentence(outages.filter((one) => one.isOpen), "has had no leader for", "have had no leader for"),
    ...sentence(outages.filter((one) => !one.after && !one.isOpen), "had no leader for"),
  ].join(" ");
}

function transferred(outages) {
  return `${plural(partitionCount(outages), "partition")} (longest pause: ${pauseText(longest(outages))})`;
}

/** The length of an outage. Times are whole milliseconds, so 0 is a short pause rather than none. */
export function pauseText(ms) {
  return ms < 1 ? "under 1 ms" : duration(ms);
}

function partitionCount(outages) {
  return new Set(outages.map((one) => one.partition)).size;
}

function longest(outages) {
  return outages.reduce((most, one) => Math.max(most, one.end - one.start), 0);
}
