/**
 * Reports the keys of an options object that a read does not know. Programs share such objects between
 * calls, and add keys of their own, so only a wrong name for an option that selects events is an error.
 */

import { type CallOptions, invalid } from "./errors.js";

/** Lists every key of `T`, so that a new option is a compile error until it is listed. */
export type Keys<T> = Readonly<Record<keyof T, true>>;

export const CALL: Keys<CallOptions> = { signal: true, timeoutMs: true };

const START = ["after", "from"];
/** Names that no call takes, as the HTTP API and other clients have them, and the options that they mean. */
const MEANT = new Map<string, readonly string[]>(
  Object.entries({
    prefixes: ["prefix"],
    streamid: ["stream"],
    type: ["types"],
    eventtype: ["types"],
    eventtypes: ["types"],
    nottype: ["notTypes"],
    nottypes: ["notTypes"],
    asof: ["asOf"],
    cursor: START,
    start: START,
    fromversion: START,
    fromnumber: START,
    fromposition: START,
    backward: ["direction"],
    backwards: ["direction"],
    reverse: ["direction"],
    maxcount: ["limit"],
  }),
);

const warned = new Set<string>();

/** Throws for a wrong name of one of the call's options, unless that is set too, or the value selects nothing. */
export function checkSelection(call: string, options: object, known: object): void {
  const given = options as Record<string, unknown>;
  for (const [key, value] of unknownIn(options, known)) {
    if (selectsAll(key, value)) continue;
    const meant = MEANT.get(key.toLowerCase().replaceAll("_", ""))?.filter((name) => name in known) ?? [];
    if (meant.length > 0 && meant.every((name) => given[name] === undefined)) {
      throw invalid(describe(call, key, known));
    }
  }
  warnOfUnknown(call, options, known);
}

function selectsAll(key: string, value: unknown): boolean {
  if (Array.isArray(value)) return value.length === 0;
  return !value || value === Infinity || value === "start" || (value === 1 && /^(from|start)/.test(key));
}

/** Warns once for each call and key. */
export function warnOfUnknown(call: string, options: object, known: object): void {
  for (const [key] of unknownIn(options, known)) {
    const message = `allsource: ${describe(call, key, known)}`;
    if (!warned.has(message)) console.warn(message);
    warned.add(message);
  }
}

function unknownIn(options: object, known: object): [string, unknown][] {
  return Object.entries(options).filter(
    ([key, value]) => !Object.hasOwn(known, key) && value !== undefined && value !== null,
  );
}

function describe(call: string, key: string, known: object): string {
  return `${call} has no option ${JSON.stringify(key)}; it takes ${Object.keys(known).join(", ")}`;
}
