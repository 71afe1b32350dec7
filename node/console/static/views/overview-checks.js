/** Fetches what the overview judges besides the cluster's status: the consumer groups, the newest backup and the other nodes' warnings. */

import { get } from "../lib/api.js";
import { poll } from "../lib/poll.js";
import { can, cluster, isDatabase, me, onceAvailable } from "../lib/session.js";
import { watch } from "./groups/sampling.js";
import { backupTimeOf } from "./operations/backups.js";
import { askMembers } from "./operations/members.js";

const GROUPS_MS = 10_000;
const DATABASE_GROUPS_MS = 30_000;
const BACKUP_MS = 15_000;
const MEMBERS_MS = 10_000;

/** Call `callback` with the `Checks` of `overview-health.js`: at once, and after each request until the signal aborts. */
export function followChecks(callback, signal) {
  const isOperator = can("ops");
  const seesAllGroups = isOperator || me().unrestricted || can("consume", "*");
  const checks = { groups: [], memberWarnings: [], memberStops: new Map(), backupAgeMs: undefined, pending: new Set(), unchecked: new Set() };
  const report = (part, isComplete) => {
    if (signal.aborted || !cluster()) return;
    checks.pending.delete(part);
    checks.unchecked[isComplete ? "delete" : "add"](part);
    callback(checks);
  };

  async function loadGroups(consistency) {
    const groups = [];
    let after = null;
    try {
      do {
        const found = await get("/v1/groups", { after, consistency }, { signal });
        groups.push(...found.groups);
        after = found.next_after;
      } while (after !== null);
      Object.assign(checks, { groups, groupsError: null });
      report("consumer groups", seesAllGroups);
    } catch (error) {
      if (error.name !== "ApiError") throw error;
      checks.groupsError = error;
      if (isDatabase() && [0, 503].includes(error.status)) onceAvailable(refreshGroups);
      report("consumer groups", false);
    }
    return 2 * groups.length + 4;
  }

  /** A node that was down during a backup does not know of it, so the newest time of any node counts. */
  async function loadBackup() {
    const answers = (await askMembers((node) => backupTimeOf(node, signal))).filter((answer) => "value" in answer);
    const newest = Math.max(0, ...answers.map(({ value }) => value ?? 0));
    if (answers.length) checks.backupAgeMs = newest ? Date.now() - newest : null;
    report("backups", answers.length > 0);
  }

  /** Only a node itself knows its certificates, the connections that it has refused, and whether it can be stopped. */
  async function loadMemberWarnings() {
    const answers = await askMembers((node) => (node === cluster().node ? null : get("/v1/cluster", null, { node, signal })));
    checks.memberWarnings = answers.flatMap(({ value }) => value?.warnings ?? []);
    checks.memberStops = new Map(answers.map(({ node, value }) => [node.id, value?.nodes.find(({ id }) => id === node.id)?.stop_waits_for]));
    report("other nodes' warnings", !answers.some(({ error }) => error));
  }

  const seesGroups = seesAllGroups || can("consume");
  checks[seesGroups ? "pending" : "unchecked"].add("consumer groups");
  const refreshGroups = seesGroups && watch(loadGroups, signal, isDatabase() ? DATABASE_GROUPS_MS : GROUPS_MS);
  if (!isDatabase()) {
    checks[isOperator ? "pending" : "unchecked"].add("backups");
    checks.pending.add("other nodes' warnings");
    poll(loadMemberWarnings, MEMBERS_MS, signal);
    if (isOperator) poll(loadBackup, BACKUP_MS, signal);
  }
  callback(checks);
}
