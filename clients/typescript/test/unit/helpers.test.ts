import assert from "node:assert/strict";
import { test } from "node:test";
import {
  derivedEventId,
  ErasureIncompleteError,
  InvalidRequestError,
  newEventId,
  OutcomeUnknownError,
  type RecordedEvent,
  retryOnConflict,
  WrongExpectedVersionError,
} from "../../src/index.js";
import { appended, EVENT, failure, ok, refusal, scripted, stored } from "../fake.js";

const conflict = refusal(409, "wrong_expected_version", { expected: 1, actual: 2 });

test("only conflicts are decided again, and only so often", async () => {
  const others = [refusal(409, "wrong_expected_tag"), refusal(409, "condition_failed")];
  const { client } = scripted([conflict, ...others, appended, conflict]);
  assert.equal(await retryOnConflict((attempt) => client.append("s", EVENT).then(() => attempt)), 4);
  let calls = 0;
  const decide = () => client.append(`s${calls++}`, EVENT);
  await failure(retryOnConflict(decide, { attempts: 2 }), WrongExpectedVersionError);
  await assert.rejects(retryOnConflict(decide, { signal: AbortSignal.abort() }), { name: "AbortError" });
  await failure(retryOnConflict(decide, { attempts: 0 }), InvalidRequestError);
  assert.equal(calls, 2);
  const lost = scripted([refusal(504, "outcome_unknown"), refusal(403, "access_denied"), appended]).client;
  await failure(
    retryOnConflict(() => lost.append("s", EVENT)),
    OutcomeUnknownError,
  );
});

test("an id is derived only from a UUID and valid text", () => {
  assert.throws(() => derivedEventId("order-7", "a"), InvalidRequestError);
  assert.throws(() => derivedEventId(newEventId(), "\ud83d"), InvalidRequestError);
  assert.throws(() => derivedEventId(newEventId(), undefined as never), InvalidRequestError);
});

test("a schema version is never lost or contradicted", async () => {
  const { client, sent } = scripted([appended]);
  await client.append("s", { ...EVENT, schemaVersion: 2, metadata: { schema_version: 2 } });
  assert.deepEqual(sent[0]?.json.events[0].metadata, { schema_version: 2 });
  for (const metadata of [{ schema_version: 3 }, "text", [1], new Uint8Array(1), { toJSON: () => 1 }]) {
    await failure(client.append("s", { ...EVENT, schemaVersion: 2, metadata }), InvalidRequestError);
  }
  for (const schemaVersion of [0, 1.5, "2", null] as never[]) {
    await failure(client.append("s", { ...EVENT, schemaVersion }), InvalidRequestError);
  }
  const events = [null, "text", { schema_version: 3 }, { schema_version: "3" }].map((metadata) => ({
    ...stored(1),
    metadata,
  }));
  const read = await scripted([ok({ events, next_from: null })])
    .client.readAll()
    .toArray();
  assert.deepEqual(
    read.map((event) => event.schemaVersion),
    [undefined, undefined, 3, undefined],
  );
  assert.ok(read[2] && !("schemaVersion" in { ...read[2] }), "a copy has the version of its own metadata");
});

test("a pending timer is set again with the same metadata", async () => {
  const all = [null, { a: 1 }, "trace", { schema_version: "1.0" }, { a: 1, schema_version: 2 }];
  const timers = all.map((metadata) => ({
    name: "t",
    due: "2026",
    labels: [],
    event: { ...stored(1), metadata },
  }));
  const { client, sent } = scripted([ok({ timers }), appended]);
  for (const timer of await client.timers("s"))
    await client.append("s", [], { timers: [{ ...timer, due: new Date() }] });
  assert.equal(
    JSON.stringify(sent.slice(1).map(({ json }) => json.timers[0].event.metadata)),
    JSON.stringify(all),
  );
});

test("an event without a schema version has no field for it", async () => {
  const { client } = scripted([ok({ events: [stored(1)], next_from: null })]);
  const literal: RecordedEvent = {
    ...stored(1),
    tag: undefined,
    tagNumber: undefined,
    labels: [],
    erased: false,
  };
  assert.deepEqual(await client.readAll().toArray(), [literal]);
});

test("a second copy of the package recognizes the errors of the first", async () => {
  const copy = await import(new URL("../../src/errors.js?copy", import.meta.url).href);
  const error = new copy.InvalidRequestError("invalid", "no");
  class Own extends InvalidRequestError {}
  assert.notEqual(copy.InvalidRequestError, InvalidRequestError);
  assert(new Own("invalid", "no") instanceof Own);
  const kinds = [InvalidRequestError, copy.RejectedError, copy.NotFoundError, Own];
  assert.deepEqual(
    kinds.map((kind) => error instanceof kind),
    [true, true, false, false],
  );
  const { Park } = await import(new URL("../../src/groups.js?copy", import.meta.url).href);
  assert(new Park() instanceof (await import("../../src/groups.js")).Park);
});

test("an incomplete erasure is reported as such, and not repeated", async () => {
  const incomplete = refusal(403, "erasure_incomplete", { definite: false, roles: ["read"] });
  const { client } = scripted([incomplete]);
  assert.deepEqual((await failure(client.eraseByLabel("l"), ErasureIncompleteError)).details.roles, ["read"]);
});

test("an erasure by label that has begun is repeated, and never reported as without effect", async () => {
  const begun = refusal(504, "outcome_unknown");
  const { client } = scripted([
    begun,
    ok({ events: 1, streams: { s: 1 } }),
    begun,
    refusal(403, "access_denied"),
  ]);
  assert.equal((await client.eraseByLabel("l")).events, 1);
  await failure(client.eraseByLabel("l"), OutcomeUnknownError);
  await failure(client.eraseByLabel("l", { dry_run: true } as never), InvalidRequestError);
});
