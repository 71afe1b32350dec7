/** JSON that does not round integers, and does not drop values. */

import { AllsourceError, invalid, messageOf } from "./errors.js";

/** Every integer from 2^53 matches, and little else does. A timestamp in microseconds does not. */
const LONG_NUMBER = /(?:^|[:,[])\s*-?(?:9|\d\d)\d{15}/;
/** A part of each such match. V8 finds it seven times faster, but only if the repetition is written out. */
const MANY_DIGITS = new RegExp("\\d".repeat(16));
const INTEGER = /^-?\d+$/;
/** From here on, JavaScript writes a number with an exponent, so that no reader takes it for exact. */
const EXPONENT_FROM = 1e21;
/** The use of a private field, but not the call of a private method. */
const PRIVATE_FIELD = /\bthis\.#[\p{ID_Continue}$]+(?![\p{ID_Continue}$(])/u;

const usesPrivateFields = new WeakMap<object, boolean>();

/** Like `JSON.parse`, but an integer outside the safe range becomes a `bigint`. */
export function parseJson(text: string): unknown {
  if (!(MANY_DIGITS.test(text) && LONG_NUMBER.test(text))) return JSON.parse(text);
  return JSON.parse(text, (_, value: unknown, { source = "" }: { source?: string }) =>
    typeof value === "number" && !Number.isSafeInteger(value) && INTEGER.test(source)
      ? BigInt(source)
      : value,
  );
}

/** Like `JSON.stringify`, but it writes a `bigint` as an integer, and rejects what would lose its value. */
export function stringifyJson(root: unknown): string {
  function replace(this: Record<string, unknown>, key: string, value: unknown): unknown {
    const original = this[key]; // before `toJSON`, which many programs add to BigInt
    if (typeof original === "bigint") return JSON.rawJSON(`${original}`);
    if (typeof value === "bigint") return JSON.rawJSON(`${value}`);
    const problem =
      value === null && original instanceof Date ? "an invalid Date" : problemOf(value, Array.isArray(this));
    if (problem) throw invalid(`the value at ${JSON.stringify(key)} is ${problem}`);
    return value;
  }
  try {
    return JSON.stringify(root, replace);
  } catch (error) {
    throw error instanceof AllsourceError ? error : invalid(`not JSON: ${messageOf(error)}`, error);
  }
}

function problemOf(value: unknown, isInArray: boolean): string | undefined {
  switch (typeof value) {
    case "number":
      if (!Number.isFinite(value)) return `${value}, which JSON cannot represent`;
      if (Math.abs(value) <= Number.MAX_SAFE_INTEGER || Math.abs(value) >= EXPONENT_FROM) return undefined;
      return `${value}, a number beyond 2^53 that may already be rounded; pass a bigint`;
    case "undefined":
      return isInArray ? "undefined, which an array in JSON cannot hold" : undefined;
    case "function":
    case "symbol":
      return `a ${typeof value}, which JSON cannot represent`;
    case "object": {
      if (value === null || Array.isArray(value)) return undefined;
      const kind = kindOf(value);
      if (kind !== "Object") return `of type ${kind}, which JSON cannot represent; convert it first`;
      return hidesState(value)
        ? "an instance with private fields, which JSON omits; give its class a toJSON"
        : undefined;
    }
    default:
      return undefined;
  }
}

/** The built-in type of a value, such as `Map` or `Number`. The instance of an ordinary class is an `Object`. */
export function kindOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

/** Whether a value's JSON is that of its own keys, so that a copy of them loses nothing. */
export function isPlainObject(value: unknown): value is Record<string, unknown> {
  return kindOf(value) === "Object" && !("toJSON" in Object(value)) && !hidesState(Object(value));
}

/**
 * Only a class's source shows its private fields. A compiler can replace them with a `WeakMap`, which leaves an
 * instance with getters or methods, but no keys.
 */
function hidesState(value: object): boolean {
  // The last prototype is `Object.prototype`, perhaps that of another realm.
  for (
    let at = Object.getPrototypeOf(value);
    at && Object.getPrototypeOf(at);
    at = Object.getPrototypeOf(at)
  ) {
    if (!usesPrivateFields.has(at)) usesPrivateFields.set(at, PRIVATE_FIELD.test(String(at.constructor)));
    if (usesPrivateFields.get(at)) return true;
    if (Object.keys(value).length === 0 && Reflect.ownKeys(at).some((key) => key !== "constructor"))
      return true;
  }
  return false;
}
