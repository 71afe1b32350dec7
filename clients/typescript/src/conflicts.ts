/** The loop of optimistic concurrency: read, decide, append, and start again if another writer was first. */

import { ConditionFailedError, invalid, WrongExpectedTagError, WrongExpectedVersionError } from "./errors.js";
import { rejectUnknown } from "./events.js";
import { checkOptions } from "./options.js";
import { backoffMs, within } from "./waiting.js";

export interface ConflictOptions {
  /** The most calls. The default is 20. */
  attempts?: number | undefined;
  /** Prevents further calls. */
  signal?: AbortSignal | undefined;
}

const CONFLICTS = [WrongExpectedVersionError, WrongExpectedTagError, ConditionFailedError];

/**
 * Calls `decide`, which must read before it appends, until it ends without a conflict. Any other error is
 * thrown at once. So is `OutcomeUnknownError`, because a second decision could be stored beside the first.
 */
export async function retryOnConflict<T>(
  decide: (attempt: number) => T | Promise<T>,
  options: ConflictOptions = {},
): Promise<T> {
  const { attempts = 20, signal, ...others } = checkOptions("retryOnConflict", options);
  rejectUnknown("the options of retryOnConflict", others);
  if (!Number.isInteger(attempts) || attempts < 1)
    throw invalid(`attempts must be a whole number from 1, not ${attempts}`);
  for (let attempt = 1; ; attempt++) {
    signal?.throwIfAborted();
    try {
      return await decide(attempt);
    } catch (error) {
      if (attempt === attempts || !CONFLICTS.some((kind) => error instanceof kind)) throw error;
    }
    await within(backoffMs(attempt - 1), signal);
  }
}
