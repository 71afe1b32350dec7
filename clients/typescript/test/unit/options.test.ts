import assert from "node:assert/strict";
import { test } from "node:test";
import { InvalidRequestError, OutcomeUnknownError } from "../../src/index.js";
import { appended, EVENT, failure, ok, refusal, scripted } from "../fake.js";

test("a wrong name for an option that selects events is an error", () => {
  const { client } = scripted([]);
  const calls = [
    () => client.subscribe({ prefixes: ["a"] } as never),
    () => client.subscribe({ cursor: "c" } as never),
    () => client.readStream("s", { as_of: "2026" } as never),
    () => client.readTag("t", { not_types: ["T"] } as never),
    () => client.readAll({ cursor: "c" } as never),
    () => client.find("l", { max_count: 1 } as never),
  ];
  for (const call of calls) assert.throws(call, InvalidRequestError);
});

test("any other unknown key gives one warning, and the call works", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const { client } = scripted([
    ok({
      events: [],
      next_from: null,
      timers: [],
      updated_at: "",
      current_version: 1,
      position: 0,
      generation: 0,
    }),
  ]);
  const shared = { timeoutMs: 60_000, requestId: 7, cursor: undefined };
  for (let round = 0; round < 2; round++) {
    await client.readStream("s", shared).toArray();
    await client.readTag("t", shared).toArray();
    await client.readAll(shared).toArray();
    await client.find("l", shared).toArray();
    client.subscribe(shared);
    await Promise.all([
      client.streamInfo("s", shared),
      client.timers("s", shared),
      client.mark(0, "m", shared),
    ]);
  }
  assert.equal(warn.mock.callCount(), 8);
  await client.readStream("s", { stream: "s" } as never).toArray();
  const lost = scripted([refusal(504, "outcome_unknown"), refusal(403, "access_denied"), appended]).client;
  await (await failure(lost.append("s", EVENT), OutcomeUnknownError)).retry(shared);
  assert.equal(warn.mock.callCount(), 10);
});

test("options that a program shares between calls are not an error", (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const { client } = scripted([]);
  client.readAll({ prefix: "a", notices: true, follow: true, after: "c" } as never);
  client.subscribe({ limit: 5, since: "2026", asOf: "2026" } as never);
  client.subscribe({ after: "c", cursor: "c", prefixes: [] } as never);
  client.readStream("s", { fromVersion: 1 } as never);
  assert.equal(warn.mock.callCount(), 9);
});
