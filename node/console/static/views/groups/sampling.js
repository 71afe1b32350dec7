/**
 * Polls consumer groups within a CPU budget, and remembers their lag. The cluster keeps no history of lag, so
 * the samples exist only in this tab.
 */

import { get } from "../../lib/api.js";
import { poll } from "../../lib/poll.js";
import { cluster, isDatabase, me } from "../../lib/session.js";

/** The pause for each read of a partition that a response took. It keeps a node under 1 % of a core. */
const PAUSE_MS_PER_READ = 12;
/** On one database, the reads are statements that compete with those of the application. */
const DATABASE_PAUSE_MS_PER_READ = 36;
const PAUSE_MS_MIN = 2000;
const TICK_MS = 200;
export const HISTORY_MS = 15 * 60_000;
/** Samples that are further apart, as around a time in a hidden tab, are not joined. */
const GAP_MS = 45_000;
/** The groups that were opened last are still sampled in other views. */
const FOLLOWED_MAX = 3;
const FOLLOW_MS = 15_000;

const histories = new Map();
let followed = null;

/** Read a group's route. The path has `-` and the query the name, which works for every name. */
export function getGroup(id, route, query, signal) {
  return get(`/v1/groups/-${route}`, { id, ...query }, { signal });
}

/**
 * Call `load` now and repeatedly, until the signal aborts.
 * @param {function(string): Promise<number>} load Gets the consistency to read with, and returns how many reads
 *   of each partition it has caused.
 * @returns {function()} Loads again at once, and linearizably, so that the result of a change is visible.
 */
export function watch(load, signal, pauseMsMin = PAUSE_MS_MIN) {
  let due = 0;
  let isRequested = false;
  poll(async () => {
    if (!isRequested && performance.now() < due) return;
    const consistency = isRequested ? "linearizable" : "local";
    isRequested = false;
    const reads = (await load(consistency)) * cluster()?.partitions.length;
    due = performance.now() + Math.max(pauseMsMin, reads * (isDatabase() ? DATABASE_PAUSE_MS_PER_READ : PAUSE_MS_PER_READ) || 0);
  }, TICK_MS, signal);
  return () => {
    isRequested = true;
  };
}

/** Add a sample from a response, and return the group's samples as `[time, lag or null]`. */
export function record({ group, lag }) {
  const now = Date.now();
  for (const [other, points] of histories) if (points.at(-1)[0] < now - HISTORY_MS) histories.delete(other);
  const points = (histories.get(group) ?? []).filter(([time]) => time >= now - HISTORY_MS);
  if (now - points.at(-1)?.[0] > GAP_MS) points.push([now - 1, null]);
  points.push([now, lag]);
  histories.set(group, points);
  return points;
}

/** Keep sampling a group after the user has left its page. */
export function follow(id) {
  if (followed === null) setTimeout(() => poll(sampleFollowed, FOLLOW_MS), FOLLOW_MS);
  followed = [id, ...(followed ?? []).filter((other) => other !== id)].slice(0, FOLLOWED_MAX);
}

async function sampleFollowed() {
  if (!me()) followed = [];
  for (const id of followed) {
    if (Date.now() - histories.get(id)?.at(-1)[0] < FOLLOW_MS / 2) continue;
    try {
      record(await getGroup(id, "", { consistency: "local" }));
    } catch (error) {
      if (![401, 403, 404].includes(error.status)) throw error;
      followed = followed.filter((other) => other !== id);
    }
  }
}
