/**
 * Decides what the overview says about a cluster or a database: its health, and the warnings with what to do. Pure.
 *
 * The commands name no config file, and so use $ALLSOURCE_CONFIG or ./allsource.yaml.
 * `cluster` is the response of GET /v1/cluster, and `lag` is that field of GET /v1/cluster/activity.
 *
 * @typedef {object} Warning
 * @property {"bad"|"warn"|"info"} level "bad" means that some appends fail now.
 * @property {string} title What is wrong, without a full stop.
 * @property {{text: string, command?: string}[]} steps What it means, and what to do.
 * @property {boolean} [isLastResort] Whether the steps can lose data, and so stay hidden until the user asks.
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

import { count, duration, plural } from "../lib/format.js";
import { listed, ranges } from "../lib/words.js";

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
const LEVELS = ["bad", "warn", "info"];

/**
 * Each partition with its leader (null if it has none that is alive) and the state of its replicas.
 * @returns {{partition: number, leader: string|null, term: number, hasQuorum: boolean, spare: number,
 *   isMoving: boolean, size: number|null, replicas: {node: string, state: "up"|"down"|"full"|"damaged", lag: number|null}[]}[]}
 *   `spare` is the number of replicas that the partition can still lose. `size` is in bytes.
 */
export function partitionsOf(cluster, lag = []) {
  const nodes = new Map(cluster.nodes.map((node) => [node.id, node]));
  const isDown = (id) => (nodes.get(id)?.state ?? "down") === "down" || nodes.get(id).disk_hangs;
  const sizes = cluster.space?.partitions.map((one) => one.bytes) ?? [];
  const hasSizes = sizes.some(Boolean);
  return withHolders(cluster).map((one) => {
    const isDamaged = (id) => nodes.get(id).damaged.includes(one.partition) || (id === cluster.node && one.damaged);
    const replicas = one.replicas.map((id) => ({
      node: id,
      state: isDown(id) ? "down" : nodes.get(id).full ? "full" : isDamaged(id) ? "damaged" : "up",
      lag: new Map(Object.entries(lag[one.partition] ?? {})).get(id) ?? null,
    }));
    const spare = replicas.filter(({ state }) => state === "up").length - Math.floor(replicas.length / 2) - 1;
    return {
      partition: one.partition,
      leader: one.owner === null || isDown(one.owner) ? null : one.owner,
      term: one.term,
      replicas,
      hasQuorum: spare >= 0,
      spare,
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
  const replicas = partitions.flatMap((one) => one.replicas).filter((one) => one.node === node && one.state === "up");
  const known = replicas.filter((one) => one.lag !== null);
  return known.length ? known.reduce((sum, one) => sum + one.lag, 0) : null;
}

/** @returns {Warning[]} Worst first. */
export function warningsOf(cluster, partitions, checks) {
  const rules = [
    leaderless, databaseOutages, fullDisks, absentNodes, returnedNodes, damagedReplicas, reported, laggingNodes, clocks, security,
    suspension, holds, overdueTimers, consumerGroups, backups, moves, lastResort,
  ];
  return rules
    .flatMap((rule) => rule(cluster, partitions, checks))
    .sort((a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level));
}

/**
 * The cluster's health: one sentence, and a second about the failures that it can still survive. It says
 * "Healthy" only if every check has run and none has a warning.
 * @returns {{level: "ok"|"info"|"warn"|"bad", sentence: string, margin: string}}
 */
export function healthOf(cluster, partitions, warnings, checks) {
  const { pending, unchecked } = checks;
  const all = partitions.length === 1 ? "the partition accepts" : `all ${count(partitions.length)} partitions accept`;
  const stopped = partitions.filter((one) => one.leader === null || isFull(one, cluster)).length;
  if (stopped > 0) {
    const which =
      stopped === partitions.length
        ? "No partition accepts writes"
        : `${count(stopped)} of ${count(partitions.length)} partitions ${stopped === 1 ? "accepts" : "accept"} no writes`;
    const down = cluster.nodes.filter((node) => node.state === "down").map((node) => node.id);
    return { level: "bad", sentence: `${which}${down.length ? `: ${are(down)} down` : ""}.`, margin: "" };
  }
  const margin = marginOf(cluster, partitions, checks) + (unchecked.size ? ` Not checked: ${listed([...unchecked].sort())}.` : "");
  const down = cluster.nodes.filter(hasFailed).map((node) => node.id);
  if (down.length) return { level: "warn", sentence: `${are(down)} down, but ${all} writes.`, margin };
  const problems = warnings.filter((one) => one.level !== "info").length;
  if (problems) {
    const sentence = `${capitalized(all)} writes, but ${plural(problems, "warning")} ${problems === 1 ? "needs" : "need"} attention.`;
    return { level: "warn", sentence, margin };
  }
  const up = cluster.nodes.filter((node) => node.state === "up").length;
  const sentence = `${plural(up, "node")} ${up === 1 ? "is" : "are"} up, and ${all} writes.`;
  return pending.size || unchecked.size ? { level: "info", sentence, margin } : { level: "ok", sentence: `Healthy: ${sentence}`, margin };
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

function marginOf(cluster, partitions, checks) {
  const spare = Math.min(...partitions.map((one) => one.spare));
  const needed = cluster.nodes.filter((node) => stopReasonsOf(node, checks).length).map((node) => node.id);
  if (spare > 0 && needed.length) return `A quorum depends on ${listed(needed)} for now.`;
  if (spare > 0) return `The cluster can lose any ${spare === 1 ? "one node" : `${spare} nodes`} and keep accepting writes.`;
  if (cluster.nodes.length === 1) return "A single node has no failover.";
  if (cluster.replication_factor < 3) return "A failover needs three replicas of each partition.";
  return "One more failure can stop writes.";
}

function leaderless(cluster, partitions) {
  const without = partitions.filter((one) => one.leader === null);
  const [electing, stuck] = [without.filter((one) => one.hasQuorum), without.filter((one) => !one.hasQuorum)];
  const needed = new Set(stuck.flatMap((one) => one.replicas).filter(({ state }) => state === "down").map(({ node }) => node));
  for (const node of cluster.nodes) if (node.disk_hangs) needed.delete(node.id); // it runs, and has its own warning
  return [
    stuck.length && {
      level: "bad",
      title: `No quorum for ${numbered(stuck)}`,
      steps: [
        { text: "Appends and linearizable reads fail until a majority of the replicas is back." },
        ...[...needed].sort().map((id) => ({ text: `Start ${id} again, or repair the network to it:`, command: startOf(id) })),
        { text: "To follow their return:", command: `${STATUS} --watch` },
      ],
    },
    electing.length && {
      level: "bad",
      title: `No leader for ${numbered(electing)}`,
      steps: [
        {
          text: "Appends wait for an election. If this lasts, check the network between the nodes, and their logs.",
          command: STATUS,
        },
      ],
    },
  ].filter(Boolean);
}

function lastResort(cluster, partitions) {
  if (partitions.every((one) => one.hasQuorum || one.leader !== null || one.replicas.every(({ state }) => state === "up" || state === "full"))) return [];
  return {
    level: "info",
    title: "Last resort, if the nodes and their disks are lost for good",
    isLastResort: true,
    steps: [
      { text: "A node that still has its disk loses nothing when it starts again. Try that first." },
      { text: "Otherwise restore a backup, which loses the events after it." },
      {
        text: "Or continue from one stopped node, which can lose acknowledged events. To preview that:",
        command: `allsource unsafe-recover --id ${quoted(cluster.node)} --dry-run`,
      },
    ],
  };
}

function databaseOutages(cluster, partitions) {
  const ids = cluster.nodes.filter((node) => node.outage && node.state !== "down").map((node) => node.id);
  if (!ids.length) return [];
  return {
    level: partitions.some((one) => isFull(one, cluster)) ? "bad" : "warn",
    title: `Database outage on ${listed(ids)}`,
    steps: [{ text: "Check the PostgreSQL server and the network to it. A node reconnects by itself." }],
  };
}

function fullDisks(cluster, partitions) {
  const full = cluster.nodes.filter((node) => node.yields && !node.outage && node.state !== "down");
  if (!full.length) return [];
  const rejecting = partitions.filter((one) => isFull(one, cluster));
  const effect = rejecting.length
    ? `No replica has free space for ${numbered(rejecting)}, so appends there fail.`
    : "Nodes with free space take over as leaders.";
  return {
    level: rejecting.length ? "bad" : "warn",
    title: `The disk is ${full.every((node) => node.full) ? "full" : "nearly full"} on ${listed(full.map((node) => node.id))}`,
    steps: [
      { text: `${effect} Enlarge the disk, add a node, or list the checkpoints and remove old ones:`, command: "allsource checkpoint" },
      { text: "To free the space of deleted events now:", command: "allsource scavenge" },
    ],
  };
}

function absentNodes(cluster, partitions) {
  const canReplace = partitions.every((one) => one.hasQuorum && one.leader !== null);
  return cluster.nodes
    .filter((node) => node.state === "down" && !node.disk_hangs)
    .map((node) => {
      const id = quoted(node.id);
      const start = startOf(node.id);
      if (!hasFailed(node)) {
        return { level: "info", title: `${node.id} has not joined yet`, steps: [{ text: "Start it:", command: start }] };
      }
      if (node.empty_disk) {
        // The nodes' warning says what to do, and what prevents a replacement.
        const text = node.replace_in_s == null ? "It serves nothing." : `It is replaced ${when(node.replace_in_s)}.`;
        return { level: "warn", title: `${node.id} has an empty disk`, steps: [{ text }] };
      }
      const steps = [
        node.reassign_in_s != null && { text: `Unless it returns, its replicas move to other nodes ${when(node.reassign_in_s)}.` },
        node.lost && { text: "The cluster has reassigned its replicas, as far as other nodes can take them." },
        { text: "Start it again, and it catches up by itself:", command: start },
        canReplace && { text: "If its disk is lost, let an empty one take its place:", command: `allsource cluster replace ${id}` },
        canReplace && node.lost && { text: "If it will not return, remove it:", command: `allsource cluster remove ${id} --dead` },
      ].filter(Boolean);
      return { level: "warn", title: `${node.id} is down`, steps };
    });
}

function returnedNodes({ nodes }) {
  return nodes
    .filter((node) => node.lost && node.state !== "down" && node.reassign_in_s != null)
    .map((node) => ({ level: "info", title: `${node.id} has returned`, steps: [{ text: `If it stays up, it gets its share again ${when(node.reassign_in_s)}.` }] }));
}

function when(seconds) {
  return seconds ? `in ${duration(seconds < 60 ? 1000 * seconds : 60_000 * Math.round(seconds / 60))}` : "now";
}

function damagedReplicas(cluster, partitions) {
  return cluster.nodes.flatMap(({ id }) => {
    const damaged = partitions.filter((one) => one.replicas.some(({ node, state }) => node === id && state === "damaged"));
    if (!damaged.length) return [];
    const text =
      `Keep ${id} running: it fetches new replicas once the others are all up. Then look for a faulty disk ` +
      "or faulty memory. To follow the repair:";
    return {
      level: "warn",
      title: `${id} has a damaged replica of ${numbered(damaged)}`,
      steps: [{ text, command: `${STATUS} --watch` }],
    };
  });
}

/** The warnings that the nodes have decided on, each once. */
function reported({ warnings }, partitions, { memberWarnings = [] }) {
  const byMessage = new Map([...warnings, ...memberWarnings].map(({ message, advice }) => [message, advice]));
  return [...byMessage].map(([title, text]) => ({ level: "warn", title, steps: [{ text }] }));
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

/** Whether a node is down, as opposed to being expected for the first time. */
function hasFailed(node) {
  return node.state === "down" && !(node.membership === "joining" && node.incarnation === 0);
}

/** Whether every working replica of a partition is on a full disk. */
function isFull(partition, cluster) {
  const working = partition.replicas.filter((one) => one.state === "up");
  return working.length > 0 && working.every((one) => cluster.nodes.find((node) => node.id === one.node).yields);
}

function numbered(partitions) {
  const numbers = partitions.map((one) => one.partition);
  return numbers.length === 1 ? `partition ${numbers[0]}` : `${count(numbers.length)} partitions (${ranges(numbers)})`;
}

function are(nodes) {
  return `${listed(nodes)} ${nodes.length === 1 ? "is" : "are"}`;
}

function startOf(node) {
  return `allsource node --id ${quoted(node)}`;
}

function about(verb, group) {
  return `allsource groups ${verb} ${group.startsWith("-") ? "-- " : ""}${quoted(group)}`;
}

/** One word of a POSIX shell. */
function quoted(word) {
  return /^[\w.:@/-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

function capitalized(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}
