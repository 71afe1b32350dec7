import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { InvalidRequestError, newEventId } from "../../src/index.js";
import { parseJson, stringifyJson } from "../../src/json.js";
import { appended, EVENT, failure, scripted, stored } from "../fake.js";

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

test("an instance is rejected if JSON would omit its private fields", async () => {
  const compiled = new WeakMap<object, number>();
  class Compiled {
    get cents() {
      return compiled.get(this);
    }
  }
  const { client, sent } = scripted([appended]);
  class Total {
    currency = "EUR";
    #cents = 1;
    get cents() {
      return this.#cents;
    }
  }
  for (const value of [new Total(), new (class extends Total {})(), new Compiled()]) {
    for (const event of [{ data: [value] }, { metadata: value }, { metadata: value, schemaVersion: 2 }]) {
      for (const writer of [client, client.causedBy(stored(1))]) {
        await failure(writer.append("s", { ...EVENT, ...event }), InvalidRequestError);
      }
    }
  }
  assert.equal(sent.length, 0);
});

test("an instance with public fields, with toJSON or with no state is accepted", () => {
  class Public {
    cents = 1;
    #twice() {
      return 2 * this.cents;
    }
    get double() {
      return this.#twice();
    }
  }
  class Converted {
    #cents = 2;
    toJSON() {
      return { cents: this.#cents };
    }
  }
  const values = [
    new Public(),
    new Converted(),
    new (class {})(),
    Object.create(null),
    runInNewContext("({})"),
  ];
  assert.equal(stringifyJson(values), '[{"cents":1},{"cents":2},{},{},{}]');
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
