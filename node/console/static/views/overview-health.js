/**
 * Adds what the console checks itself, such as consumer groups and backups, to the health that the server reports. Pure.
 *
 * The commands name no config file, and so use $ALLSOURCE_CONFIG or ./allsource.yaml.
 * `cluster` is the response of GET /v1/cluster, and `lag` is that field of GET /v1/cluster/activity.
 *
 * @typedef {object} Warning
 * @property {"bad"|"warn"|"info"} level "bad" means that some appends fail now.
 * @property {string} title What is wrong, without a full stop.
 * @property {(string|{text: string, command?: string})[]} steps What it means, and what to do. A string is the server's.
 * @property {string} [kind] That of the server's condition.
 *
 * @typedef {object} Checks
 * @property {object[]} groups The consumer groups, as GET /v1/groups lists them.
 * @property {?Error} [groupsError] Why the latest request for the groups failed.
 * @property {object[]} [memberWarnings] The `warnings` in the other members' statuses.
 * @property {Map<string, ?string[]>} [memberStops] The `stop_waits_for` that each other member reports of itself.
 * @property {?number} [backupAgeMs] The age of the newest backup; null if there is none, undefined if unknown.
 * @property {Set<string>} pending The parts that are still loading.
 * @property {Set<string>} unchecked The parts that the user may not see in full, or that did not load.
 */

import { conditionWarnings, worstFirst } from "../lib/conditions.js";
import { count, duration, plural } from "../lib/format.js";
import { capitalized, listed, ranges } from "../lib/words.js";

/** The lag, over all partitions, above which a node reports that it is still catching up. */
export const LAG_MAX = 1000;

/** The thresholds of the alerts AllsourceConsumerGroupLagging and AllsourceBackupOld. */
const GROUP_LAG_MAX = 10_000;
/** The threshold of the alerts AllsourceConsumerGroupRetrying and AllsourceConsumerGroupStalled. */
const GROUP_STUCK_MS_MAX = 300_000;
const BACKUP_AGE_MS_MAX = 26 * 3_600_000;
export const TIMER_LATE_MS_MAX = 60_000;
const GROUP_WARNINGS_MAX = 5;

const STATUS = "allsource cluster status";

/**
 * The status's partitions, with their sizes in bytes and the lag of their replicas.
 * @returns {{partition: number, owner: ?string, term: number, availability: string, isMoving: boolean,
 *   size: ?number, replicas: {node: string, fault: ?string, lag: ?number}[]}[]}
 */
export function partitionsOf(cluster, lag = []) {
  const sizes = cluster.space?.partitions.map((one) => one.bytes) ?? [];
  const hasSizes = sizes.some(Boolean);
  return withHolders(cluster).map((one) => {
    const [faults, lags] = [one.faults, lag[one.partition]].map((byNode) => new Map(Object.entries(byNode ?? {})));
    return {
      ...one,
      replicas: one.replicas.map((node) => ({ node, fault: faults.get(node) ?? null, lag: lags.get(node) ?? null })),
      size: hasSizes ? sizes[one.partition] : null,
      isMoving: [...one.replicas].sort().join() !== [...one.wanted].sort().join(),
    };
  });
}

/** The partitions with the replicas that exist. A voter that is being refilled has none yet. */
export function withHolders({ partitions, rebalance }) {
  const holders = new Map(rebalance?.moves.filter((move) => move.holders.length).map((move) => [move.partition, move.holders]));
  return partitions.map((one) => ({ ...one, replicas: holders.get(one.partition) ?? one.replicas }));
}

/** The entries that a node's working replicas lack, over all partitions; null if that is unknown. */
export function lagOf(node, partitions) {
  const replicas = partitions.flatMap((one) => one.replicas).filter((one) => one.node === node && !one.fault);
  const known = replicas.filter((one) => one.lag !== null);
  return known.length ? known.reduce((sum, one) => sum + one.lag, 0) : null;
}

/** @returns {Warning[]} Worst first. */
export function warningsOf(cluster, partitions, checks) {
  const rules = [conditionWarnings, reported, laggingNodes, clocks, security, suspension, holds, overdueTimers, consumerGroups, backups, moves];
  return worstFirst(rules.flatMap((rule) => rule(cluster, partitions, checks)));
}

/**
 * The server's sentence on the cluster's health, and a second about the failures that it can still survive. It says
 * "Healthy" only if every check has run and none has a warning.
 * @returns {{level: "ok"|"info"|"warn"|"bad", sentence: string, margin: string}}
 */
export function healthOf(cluster, warnings, checks) {
  const [{ level, summary }, { pending, unchecked }] = [cluster.health, checks];
  if (level === "bad") return { level, sentence: summary, margin: "" };
  const margin = marginOf(cluster, checks) + (unchecked.size ? ` Not checked: ${listed([...unchecked].sort())}.` : "");
  if (level !== "ok") return { level, sentence: summary, margin };
  const problems = warnings.filter((one) => one.level !== "info").length;
  if (problems) return { level: "warn", sentence: `${summary} ${plural(problems, "warning needs", "warnings need")} attention.`, margin };
  return pending.size || unchecked.size ? { level: "info", sentence: summary, margin } : { level, sentence: `Healthy: ${summary}`, margin };
}

/** `warningsOf` for the status of one database. */
export function databaseWarningsOf(status, checks) {
  return [refusedWrites, reported, suspension, holds, overdueDatabaseTimers, consumerGroups].flatMap((rule) => rule(status, [], checks));
}

/** `healthOf` for the status of one database. Its fields are null for a user who may not see them. */
export function databaseHealthOf(status, warnings, checks) {
  const isRedacted = status.stored_bytes === null;
  const unchecked = [...checks.unchecked, ...(isRedacted ? ["retention", "timers"] : [])];
  const pending = [...checks.pending, ...(!isRedacted && status.retention_holds === null ? ["retention"] : [])];
  const gaps = [unchecked.length && `Not checked: ${listed(unchecked)}.`, pending.length && `Still checking ${listed(pending)}.`].filter(Boolean);
  const margin = gaps.join(" ") || "Checked: consumer groups, retention and timers.";
  if (warnings.some((one) => one.level === "bad")) return { level: "bad", sentence: "The database accepts no writes.", margin };
  const state = `the database ${status.read_only ? "responds" : "accepts writes"}`;
  const problems = warnings.filter((one) => one.level === "warn").length;
  if (problems) return { level: "warn", sentence: `${capitalized(state)}, but ${plural(problems, "warning needs", "warnings need")} attention.`, margin };
  if (gaps.length || status.refuses_writes) return { level: "info", sentence: `${capitalized(state)}.`, margin };
  return { level: "ok", sentence: `Healthy: ${state}, and nothing needs attention.`, margin };
}

/** A server with `--read-only` may use a standby on purpose. */
function refusedWrites({ refuses_writes: why, read_only: isReadOnly }) {
  if (!why) return [];
  const text = isReadOnly ? "If applications write elsewhere, this page can be out of date." : "Appends, consumer groups and timers cannot continue here.";
  return { level: isReadOnly ? "info" : "bad", title: `The database refuses writes: ${why.replaceAll("`", "")}`, steps: [{ text }] };
}

function overdueDatabaseTimers({ timers_late_ms: lateMs, refuses_writes: waiting, read_only: isReadOnly }) {
  const warning = overdueTimers({ timers: { late_ms: lateMs, waiting } });
  if (isReadOnly) warning.steps?.push({ text: "A read-only server fires no timers. Check that your application or a worker is running." });
  return warning;
}

/** Why a node's `/health/stoppable` fails. Only the node itself decides that. */
export function stopReasonsOf(node, { memberStops }) {
  return (node.state !== "down" && (node.stop_waits_for ?? memberStops?.get(node.id))) || [];
}

function marginOf(cluster, checks) {
  const needed = cluster.nodes.filter((node) => stopReasonsOf(node, checks).length).map((node) => node.id);
  return needed.length ? `A quorum depends on ${listed(needed)} for now.` : cluster.health.margin;
}

/** The warnings that the nodes have decided on, each once, without those that a condition repeats. */
function reported(status, partitions, { memberWarnings = [] }) {
  const shown = new Set((status.health ? conditionWarnings(status) : []).flatMap(({ kind, title }) => [kind, title]));
  const warnings = [...status.warnings, ...memberWarnings].filter(({ kind, message }) => !shown.has(kind) && !shown.has(message));
  return [...new Map(warnings.map(({ message, advice }) => [message, advice]))].map(([title, advice]) => ({ level: "warn", title, steps: [advice] }));
}

function laggingNodes(cluster, partitions) {
  return cluster.nodes
    .filter((node) => node.membership === "member" && lagOf(node.id, partitions) > LAG_MAX)
    .map(({ id }) => ({
      level: "warn",
      title: `${id} lags by ${count(lagOf(id, partitions))} log entries`,
      steps: [
        {
          text: "A node catches up after a restart. If the lag does not shrink, check its disk, CPU and network.",
          command: "allsource status",
        },
      ],
    }));
}

function clocks(cluster) {
  if (!cluster.clock_warnings.length) return [];
  const steps = cluster.clock_warnings.map((text) => ({ text: `${capitalized(text)}.` }));
  return { level: "warn", title: "A clock is wrong", steps: [...steps, { text: "Check NTP on that machine." }] };
}

function security(cluster) {
  const command = "allsource status --security";
  if (cluster.transition) {
    const text = `${capitalized(cluster.transition)}. Find the remaining callers, then require TLS and tokens.`;
    return { level: "warn", title: `${cluster.node} is in a transitional security mode`, steps: [{ text, command }] };
  }
  if (!cluster.open_to_others) return [];
  const text = `${capitalized(cluster.open_to_others)}.`;
  return { level: "info", title: "The cluster is open to others on the network", steps: [{ text, command }] };
}

function holds(cluster) {
  return (cluster.retention_holds ?? []).map(({ group, prefix, events, by_parked: byParked }) => ({
    level: "warn",
    title: `Consumer group “${group}” holds back ${plural(events, "expired event")}${prefix ? ` under “${prefix}”` : ""}`,
    steps: [
      byParked < events && { text: "Retention waits for the group, so the disk fills up. Let it catch up:", command: about("show", group) },
      byParked > 0 && { text: `Parked events are the cause for ${count(byParked)}. Fix the handler, and replay them:`, command: about("replay", group) },
      { text: "If the group is abandoned, delete it:", command: about("delete", group) },
    ].filter(Boolean),
  }));
}

function overdueTimers({ timers }) {
  if (!(timers?.late_ms > TIMER_LATE_MS_MAX)) return [];
  const why = timers.waiting ? `They cannot fire: ${timers.waiting}.` : "A timer fires when its partition accepts appends.";
  const text = `${why} To list the pending timers:`;
  return { level: "warn", title: `Timers are overdue by up to ${duration(timers.late_ms)}`, steps: [{ text, command: "allsource timers" }] };
}

function consumerGroups(cluster, partitions, { groups }) {
  const warnings = groups.flatMap(groupWarnings);
  const rest = warnings.splice(GROUP_WARNINGS_MAX);
  if (!rest.length) return warnings;
  const steps = [{ text: "To list all groups:", command: "allsource groups list" }];
  return [...warnings, { level: "warn", title: `Consumer groups have ${plural(rest.length, "more problem")}`, steps }];
}

/** @returns {Warning[]} The problems of one group. */
export function groupWarnings({ group, status, lag, lag_is_exact: isExact, parked, last_error: error, retries, oldest_unhandled_age_s: age }) {
  const warning = (problem, text, verb) =>
    ({ level: "warn", title: `Consumer group “${group}” ${problem}`, steps: [{ text, command: about(verb, group) }] });
  const waiting = `${isExact === false ? "an estimated " : ""}${plural(lag, "event")} to handle`;
  const retryMs = retries.length ? Date.now() - Date.parse(retries[0].since) : 0;
  const progress =
    status === "paused" ? lag > 0 && warning(`is paused with ${waiting}`, "To let it continue:", "resume")
    : error ? warning("is stuck at an error", "Fix the handler, or skip the event. To see the error:", "show")
    : status === "stopped" ? lag > 0 && warning(`has ${waiting} and no worker`, "Start a worker. To see its state:", "show")
    : retryMs > GROUP_STUCK_MS_MAX ? warning(`has been retrying for ${duration(retryMs)}`, "To see the event and the error:", "show")
    : lag > GROUP_LAG_MAX ? warning(`has ${waiting}`, "Check its workers, or start more. To see its state:", "show")
    : age * 1000 > GROUP_STUCK_MS_MAX && warning(`has an unhandled event that is ${duration(age * 1000)} old`, "Check its workers. To see its state:", "show");
  const deadLetters = parked > 0 && warning(`has ${plural(parked, "parked event")}`, "Fix the handler, then replay:", "replay");
  return [progress, deadLetters].filter(Boolean);
}

function backups(cluster, partitions, { backupAgeMs: age }) {
  if (age !== null && !(age > BACKUP_AGE_MS_MAX)) return [];
  return {
    level: "warn",
    title: age === null ? "The cluster has no backup" : `The newest backup is ${duration(age)} old`,
    steps: [{ text: "Replicas do not protect against a mistaken deletion. Run this daily:", command: "allsource backup DESTINATION" }],
  };
}

function suspension(cluster) {
  if (!cluster.suspended_policies) return [];
  const text = "No timer fires, and no policy deletes events. Review both, and resume them:";
  return { level: "warn", title: "A restore has suspended retention and timers", steps: [{ text, command: "allsource retention resume" }] };
}

function moves(cluster, partitions) {
  const moving = partitions.filter((one) => one.isMoving);
  if (!moving.length || cluster.rebalance?.moves.length) return []; // `rebalance` has a card of its own
  return {
    level: "info",
    title: `Replicas are moving for ${numbered(moving)}`,
    steps: [{ text: "Appends and reads continue. To follow the progress:", command: `${STATUS} --watch` }],
  };
}

function numbered(partitions) {
  const numbers = partitions.map((one) => one.partition);
  return numbers.length === 1 ? `partition ${numbers[0]}` : `${count(numbers.length)} partitions (${ranges(numbers)})`;
}

function about(verb, group) {
  return `allsource groups ${verb} ${group.startsWith("-") ? "-- " : ""}${quoted(group)}`;
}

/** One word of a POSIX shell. */
function quoted(word) {
  return /^[\w.:@/-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}
