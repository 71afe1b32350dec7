/**
 * Reports the keys of an options object that a read does not know. Programs share such objects between
 * calls, and add keys of their own, so only a key that asks for other events is an error.
 */

import { type CallOptions, invalid } from "./errors.js";

/** Lists every key of `T`, so that a new option is a compile error until it is listed. */
export type Keys<T> = Readonly<Record<keyof T, true>>;

export const CALL: Keys<CallOptions> = { signal: true, timeoutMs: true };

/** The names with which this client, the HTTP API and Python select events, as `stem` gives them. */
const SELECTING = new Set(
  `stream streamid tag partition prefix type nottype eventtype label query filter from fromversion fromnumber
  fromposition start after cursor before since until asof direction backward reverse limit maxcount follow
  notice`.split(/\s+/),
);

const warned = new Set<string>();

/** Throws for an unknown key that selects events, unless the call's arguments already say `implied`. */
export function checkSelection(call: string, options: object, known: object, implied: string[] = []): void {
  for (const [key, value] of unknownIn(options, known)) {
    if (value !== false && SELECTING.has(stem(key)) && !implied.includes(stem(key))) {
      throw invalid(describe(call, key, known));
    }
  }
  warnOfUnknown(call, options, known);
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

function stem(key: string): string {
  return key.toLowerCase().replace(/_|(?<=x)es$|s$/g, "");
}
