import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, InvalidRequestError, OutcomeUnknownError, retryOnConflict } from "../../src/index.js";
import { APPENDED, appended, EVENT, failure, refusal, scripted, stored } from "../fake.js";

const { client, sent } = scripted([appended]);
const effects = client.causedBy(stored(1));
const RESULT = { ...APPENDED, firstPosition: 1, lastPosition: 1 };
const CALLS: Record<string, (options: never) => unknown> = {
  append: (options) => client.append("s", EVENT, options),
  appendMany: (options) => client.appendMany([{ stream: "s", events: [EVENT] }], options),
  causedBy: (options) => effects.append("s", EVENT, options),
  readStream: (options) => client.readStream("s", options),
  readTag: (options) => client.readTag("t", options),
  readAll: (options) => client.readAll(options),
  find: (options) => client.find("l", options),
  subscribe: (options) => client.subscribe(options),
  consume: (options) => client.consume("g", () => {}, options),
  consumeBatches: (options) => client.consumeBatches("g", () => {}, options),
  groupState: (options) => client.groupState("g", options),
  waitFor: (options) => client.waitFor("g", RESULT, options),
  streamInfo: (options) => client.streamInfo("s", options),
  timers: (options) => client.timers("s", options),
  mark: (options) => client.mark(0, "m", options),
  truncate: (options) => client.truncate("s", 1, options),
  erase: (options) => client.erase("s", "all", options),
  eraseByLabel: (options) => client.eraseByLabel("l", options),
  delete: (options) => client.delete("s", options),
};

test("every method rejects other values in place of its options, and unknown keys", async () => {
  const withoutOptions = ["constructor", "url", "clock", "observe"];
  const methods = Object.getOwnPropertyNames(Client.prototype);
  assert.deepEqual([...withoutOptions, ...Object.keys(CALLS)].sort(), methods.sort());
  const lost = scripted([refusal(504, "outcome_unknown"), refusal(403, "access_denied")]).client;
  const unknown = await failure(lost.append("s", EVENT), OutcomeUnknownError);
  const others = [
    (options: never) => unknown.retry(options),
    (options: never) => retryOnConflict(() => {}, options),
  ];
  const values = [0, 1, 1n, "", "any", true, null, [], new Date(), new AbortController().signal];
  for (const call of [...Object.values(CALLS), ...others]) {
    for (const value of [...values, { requestId: 7 }, { cursor: undefined }]) {
      await assert.rejects(async () => call(value as never), InvalidRequestError, `${call} with ${value}`);
    }
  }
  assert.equal(sent.length, 0);
});

test("an expected version or tag number without a value is rejected", async () => {
  for (const missing of [undefined, null] as never[]) {
    const part = { stream: "s", events: [EVENT] };
    await failure(client.appendMany([{ ...part, expectedVersion: missing }]), InvalidRequestError);
    await failure(client.appendMany([part], { expectedTag: missing }), InvalidRequestError);
    for (const name of ["append", "causedBy", "truncate", "erase", "delete"]) {
      await assert.rejects(
        async () => CALLS[name]?.({ expectedVersion: missing } as never),
        InvalidRequestError,
      );
    }
  }
});

test("options may be absent, undefined, or the instance of a class", async () => {
  const { client, sent } = scripted([appended]);
  class Options {
    expectedVersion = 0;
    signal = undefined;
  }
  await client.append("s", EVENT, undefined);
  await client.append("s", EVENT, new Options());
  assert.deepEqual(
    sent.map(({ json }) => json.expected_version),
    [undefined, 0],
  );
});

test("a selector without a value is rejected", async () => {
  const selectors = {
    readStream: ["types"],
    readTag: ["types", "query"],
    readAll: ["types", "prefix"],
    find: ["types", "tag"],
    subscribe: ["types", "prefix", "stream", "tag", "partition"],
    consume: ["types", "prefix"],
    consumeBatches: ["types", "prefix"],
  };
  for (const [name, keys] of Object.entries(selectors)) {
    for (const key of keys) {
      for (const value of [undefined, null, "", ["a", ""], []]) {
        if (key === "types" && value === undefined) continue;
        const call = async () => CALLS[name]?.({ [key]: value } as never);
        await assert.rejects(call, InvalidRequestError, `${name} with ${key}: ${value}`);
      }
    }
  }
  for (const item of [{ labels: undefined }, { labels: [] }, { types: [""] }, { label: ["a"] }]) {
    assert.throws(() => client.readTag("t", { query: [item as never] }), InvalidRequestError);
  }
  client.readTag("t", { query: [{}, { labels: ["a"] }] });
  client.readAll({ types: undefined });
  client.subscribe({ stream: undefined, partition: undefined, prefix: "order-" } as never);
  assert.throws(() => client.subscribe({ partition: 0, prefix: undefined } as never), InvalidRequestError);
  client.subscribe({ partition: 0, notTypes: [], after: undefined });
  assert.equal(sent.length, 0);
});
