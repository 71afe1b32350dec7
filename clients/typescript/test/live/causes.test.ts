/** Appends that record their cause, against the cluster in ALLSOURCE_URLS. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import {
  Client,
  derivedEventId,
  EventIdConflictError,
  InvalidRequestError,
  newEventId,
} from "../../src/index.js";
import { collect, EVENT, failure } from "../fake.js";

const client = new Client({ urls: process.env.ALLSOURCE_URLS?.split(",") ?? [], timeoutMs: 60_000 });
const LATER = { name: "t", delayMs: 3_600_000 };

async function newest(stream: string) {
  return (await collect(client.readStream(stream))).at(-1) ?? assert.fail("no event");
}

async function newCause(metadata?: unknown) {
  const stream = newEventId();
  await client.append(stream, { ...EVENT, metadata });
  return newest(stream);
}

describe("causes", { concurrency: true }, () => {
  test("a retry that is compared by its data may have another cause", async () => {
    const [stream, event] = [newEventId(), { ...EVENT, id: newEventId() }];
    await client.causedBy(await newCause()).append(stream, event);
    await assert.rejects(client.append(stream, event), EventIdConflictError);
    const effects = client.causedBy(await newCause());
    assert.ok((await effects.append(stream, event, { compare: "data" })).duplicate);
    assert.ok((await client.appendMany([{ stream, events: [event] }], { compare: "data" })).duplicate);
  });

  test("events and timers get the keys after their own, and the label", async () => {
    const cause = await newCause();
    const [stream, label] = [newEventId(), `correlation:${cause.id}`];
    const keys = {
      causation_id: cause.id,
      causation_stream: cause.stream,
      causation_version: 1,
      correlation_id: cause.id,
    };
    const own = { ...EVENT, metadata: { correlation_id: undefined, actor: "ada" }, schemaVersion: 2 };
    await client.causedBy(cause).append(stream, [own, { ...EVENT, metadata: [1] }], {
      labels: ["own"],
      timers: [{ ...LATER, event: EVENT }],
    });
    const [first, second] = await collect(client.find(label));
    assert.equal(
      JSON.stringify(first?.metadata),
      JSON.stringify({ schema_version: 2, actor: "ada", ...keys }),
    );
    assert.deepEqual([second?.metadata, second?.labels], [[1], ["own", label]]);
    const [timer] = await client.timers(stream);
    assert.deepEqual([timer?.event.metadata, timer?.labels], [keys, [label, "own"]]);
  });

  test("a correlation id is passed on if it fits into a label", async () => {
    const [fits, others] = [`é${"x".repeat(114)}`, [`é${"x".repeat(115)}`, "", "a ", "a\nb", 7]];
    for (const given of [fits, ...others]) {
      const [cause, tag] = [await newCause({ correlation_id: given }), newEventId()];
      await client.causedBy(cause).appendMany([
        { stream: `{${tag}}-a`, events: [EVENT] },
        { stream: `{${tag}}-checked`, expectedVersion: "no_stream" },
      ]);
      const { labels } = await newest(`{${tag}}-a`);
      assert.deepEqual(labels, [`correlation:${given === fits ? fits : cause.id}`]);
    }
  });

  test("a redelivery stores nothing twice, also if the first delivery recorded no cause", async () => {
    const cause = await newCause();
    const effects = client.causedBy(cause);
    for (const first of [client, effects]) {
      const stream = newEventId();
      const event = { ...EVENT, id: derivedEventId(cause, stream) };
      const timers = [{ ...LATER, event: { ...EVENT, id: derivedEventId(cause, `${stream} due`) } }];
      await first.append(stream, event, { timers, expectedVersion: "no_stream" });
      assert.ok((await effects.append(stream, event, { timers, expectedVersion: "no_stream" })).duplicate);
      assert.ok((await effects.appendMany([{ stream, events: [event], timers }])).duplicate);
      await failure(effects.append(stream, { ...event, type: "Other" }), EventIdConflictError);
      assert.equal((await client.streamInfo(stream)).currentVersion, 1);
    }
  });

  test("a timer fires with its cause, and a redelivery does not set it again", async () => {
    const [cause, stream] = [await newCause(), newEventId()];
    const timers = [{ name: "t", delayMs: 1, event: { ...EVENT, id: derivedEventId(cause, "due") } }];
    await client.causedBy(cause).append(stream, [], { timers });
    for await (const { labels } of client.subscribe({ prefix: stream })) {
      assert.deepEqual(labels, [`correlation:${cause.id}`]);
      break;
    }
    assert.ok((await client.causedBy(cause).append(stream, [], { timers })).duplicate);
    assert.deepEqual([await client.timers(stream), (await newest(stream)).version], [[], 1]);
  });

  test("a cause must be a stored event", () => {
    assert.throws(() => client.causedBy(EVENT as never), InvalidRequestError);
  });
});
