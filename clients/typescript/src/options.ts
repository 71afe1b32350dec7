/** Checks the options of a call. In JavaScript, nothing else keeps a misplaced argument from being ignored. */

import { type CallOptions, invalid } from "./errors.js";
import { kindOf } from "./json.js";

/** Lists every key of `T`, so that a new option is a compile error until it is listed. */
export type Keys<T> = Readonly<Record<keyof T, true>>;

export const CALL: Keys<CallOptions> = { signal: true, timeoutMs: true };

/** Returns the options. It throws unless they are an object, whose keys are all `known` if that is given. */
export function checkOptions<T extends object>(call: string, options: T, known?: object): T {
  const kind = kindOf(options);
  if (kind !== "Object") {
    const example = kind === "AbortSignal" ? "{ signal }" : "{ expectedVersion: 1 } or { limit: 10 }";
    throw invalid(`${call} takes an object of options, such as ${example}, not a value of type ${kind}`);
  }
  const key = known && Object.keys(options).find((each) => !Object.hasOwn(known, each));
  if (known && key !== undefined) {
    throw invalid(`${call} has no option ${JSON.stringify(key)}; it takes ${Object.keys(known).join(", ")}`);
  }
  return options;
}

const SELECTORS = ["stream", "tag", "partition", "prefix", "types", "labels", "query"];
const MATCH = { labels: true, types: true };

/**
 * `checkOptions` for a reader. A selector without a value, as from a request, must not select every stream. So only
 * `types` may be undefined, and those that the value of another one excludes.
 */
export function checkSelection(call: string, options: object, known?: object): void {
  const given = checkOptions(call, options, known) as Record<string, unknown>;
  const hasSource = call === "subscribe" && (given.stream ?? given.tag ?? given.prefix) !== undefined;
  for (const name of SELECTORS) {
    if (given[name] === undefined && (!(name in given) || name === "types" || hasSource)) continue;
    const values = [given[name]].flat();
    if (values.length === 0 || values.some((value) => (value ?? "") === "")) {
      throw invalid(`${call}: ${name} is undefined or empty; give it a value, or omit the key to select all`);
    }
    if (name !== "query") continue;
    for (const item of values) checkSelection(`${call}: an item of query`, item as object, MATCH);
  }
}
