import assert from "node:assert/strict";
import { test } from "node:test";
import { InvalidRequestError, newEventId } from "../../src/index.js";
import { parseJson, stringifyJson } from "../../src/json.js";

test("an integer outside the safe range is a bigint, wherever it stands", () => {
  for (const value of [2n ** 53n, 2n ** 53n + 1n, -(2n ** 53n), 10n ** 400n]) {
    assert.equal(parseJson(`${value}`), value);
    assert.deepEqual(parseJson(`{"a":\n ${value},"b":[${value},\t${value}]}`), {
      a: value,
      b: [value, value],
    });
    assert.equal(stringifyJson({ a: [value] }), `{"a":[${value}]}`);
  }
});

test("other numbers, and digits in strings and keys, stay as they are", () => {
  const text = String.raw`[9007199254740991, 0.12345678901234567, 12345678901234567.5, 12345678901234567e3,
    ":12345678901234567", "\\", "\",12345678901234567", {"12345678901234567": 1e-7}`;
  assert.deepEqual(parseJson(`${text}, 9007199254740993]`), [...JSON.parse(`${text}]`), 9007199254740993n]);
  assert.deepEqual(parseJson(`${text}]`), JSON.parse(`${text}]`));
});

test("a __proto__ key is data", () => {
  for (const text of ['{"__proto__":{"a":1}}', '{"__proto__":{"a":9007199254740993}}']) {
    const value = parseJson(text);
    assert.equal(Object.getPrototypeOf(value), Object.prototype);
    assert.equal(stringifyJson(value), text);
  }
});

test("large integers survive beside long strings and deep nesting", () => {
  const text = `["${'\\"'.repeat(8 << 20)}",${"[".repeat(500)}9007199254740993${"]".repeat(500)}]`;
  assert(stringifyJson(parseJson(text)) === text);
});

test("a bigint stays exact if a program has given it a toJSON", (context) => {
  Object.defineProperty(BigInt.prototype, "toJSON", { value: () => 0, configurable: true });
  context.after(() => Reflect.deleteProperty(BigInt.prototype, "toJSON"));
  assert.equal(stringifyJson([9007199254740993n]), "[9007199254740993]");
});

test("what JSON would change or drop is rejected", () => {
  const cycle: unknown[] = [];
  cycle.push(cycle);
  const numbers = [NaN, Infinity, -Infinity, 2 ** 53, -1e20];
  const objects = [new Map(), new Set(), new Uint8Array(1), new Error("x"), Promise.resolve(), new Date(NaN)];
  for (const value of [...numbers, ...objects, [undefined], new Array(1), () => 1, Symbol(), cycle]) {
    assert.throws(() => stringifyJson({ value }), InvalidRequestError);
  }
});

test("what JSON can carry is accepted", () => {
  const value = { absent: undefined, date: new Date(0), float: 6.02e23, half: "\ud800", small: 7n };
  const text = '{"date":"1970-01-01T00:00:00.000Z","float":6.02e+23,"half":"\\ud800","small":7}';
  assert.equal(stringifyJson(value), text);
});

test("ids are random UUIDs without crypto.randomUUID", (context) => {
  Object.defineProperty(crypto, "randomUUID", { value: undefined, configurable: true });
  context.after(() => Reflect.deleteProperty(crypto, "randomUUID"));
  const ids = new Set(Array.from({ length: 100 }, newEventId));
  assert.equal(ids.size, 100);
  for (const id of ids) assert.match(id, /^[\da-f]{8}-[\da-f]{4}-4[\da-f]{3}-[89ab][\da-f]{3}-[\da-f]{12}$/);
});
