/** The client against a running cluster, whose addresses are in ALLSOURCE_URLS. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import {
  Client,
  ConditionFailedError,
  EventIdConflictError,
  EventsDeletedError,
  InvalidRequestError,
  MarkRefusedError,
  NotFoundError,
  newEventId,
  RejectedError,
  StreamDeletedError,
  TimerFiredError,
  WrongExpectedTagError,
  WrongExpectedVersionError,
} from "../../src/index.js";
import { nodeFetch } from "../../src/node.js";
import { collect, EVENT, failure } from "../fake.js";

const urls = process.env.ALLSOURCE_URLS?.split(",") ?? [];
const numbered = (count: number) =>
  Array.from({ length: count }, (_, index) => ({ type: "T", data: index + 1 }));
const dataOf = (events: { data: unknown }[]) => events.map(({ data }) => data);

for (const [name, fetch] of Object.entries({ "the global fetch": undefined, nodeFetch: nodeFetch() })) {
  describe(name, () => {
    const client = new Client({ urls, fetch, timeoutMs: 60_000 });

    test("appends check versions and ids", async () => {
      const [stream, event] = [newEventId(), { ...EVENT, id: newEventId() }];
      await failure(client.readStream(stream).toArray(), NotFoundError);
      const first = await client.append(stream, event, { expectedVersion: "no_stream" });
      assert.deepEqual([first.lastVersion, first.duplicate], [1, false]);
      assert.deepEqual(await client.append(stream, event), { ...first, duplicate: true });
      await failure(client.append(stream, { ...event, data: 2 }), EventIdConflictError);
      const error = await failure(
        client.append(stream, EVENT, { expectedVersion: 5 }),
        WrongExpectedVersionError,
      );
      assert.deepEqual(error.details, { stream, expected: 5, actual: 1 });
      await failure(client.append(stream, []), InvalidRequestError);
      const info = await client.streamInfo(stream, { consistency: "local", token: first.token });
      assert.equal(info.currentVersion, 1);
    });

    test("concurrent appends keep their own results and errors", async () => {
      const [name, taken] = [newEventId(), newEventId()];
      const streams = ["", "é/?#%", '"\\', "{a}"].map((end) => name + end);
      const [, , ...results] = await Promise.all([
        failure(client.append(taken, EVENT, { expectedVersion: 5 }), WrongExpectedVersionError),
        failure(client.append("", EVENT), InvalidRequestError),
        ...streams.map((stream) => client.append(stream, { type: "T", data: 2n ** 64n }, { labels: [name] })),
      ]);
      assert.deepEqual(
        results.map(({ stream }) => stream),
        streams,
      );
      assert.deepEqual(dataOf(await client.find(name).toArray()), Array(4).fill(2n ** 64n));
      const race = Array.from({ length: 20 }, () => client.append(taken, EVENT, { expectedVersion: 0 }));
      assert.equal((await Promise.allSettled(race)).filter(({ status }) => status === "fulfilled").length, 1);
    });

    test("data comes back unchanged from reads and subscriptions", async () => {
      const stream = newEventId();
      const values = [
        { id: 2n ** 64n + 1n, text: "é😀\ud800\n\u2028", float: 0.1, huge: 1e300 },
        -(2n ** 53n) - 1n,
        JSON.parse('{"__proto__": 1}'),
        Uint8Array.from({ length: 300_000 }, (_, index) => index),
        null,
      ];
      await client.append(
        stream,
        values.map((data) => ({ type: "T", data, metadata: data })),
      );
      for (const source of [client.readStream(stream), client.subscribe({ stream, follow: false })]) {
        const events = await collect(source);
        assert.deepEqual(dataOf(events), values);
        assert.deepEqual(
          events.map(({ metadata }) => metadata),
          values,
        );
      }
    });

    test("a subscription follows, and resumes after a cursor", async () => {
      const prefix = newEventId();
      await client.append(`${prefix}-0`, { type: "T", data: "before" });
      let appending: Promise<unknown> | undefined;
      const onCaughtUp = () => {
        appending ??= client.append(`${prefix}-1`, numbered(3));
      };
      const [first] = await collect(client.subscribe({ prefix, from: "end", onCaughtUp }), 1);
      await appending;
      assert.equal(first?.data, 1);
      const resumed = client.subscribe({ prefix, after: first?.cursor, follow: false });
      assert.deepEqual(dataOf(await collect(resumed)), [2, 3]);
    });

    test("every name reaches its own stream", async () => {
      for (const stream of ["-", "a/b", "50%", "a+b c", "?#&=", "é😀", "x$&", "a/../b", "%2e%2e"]) {
        const { lastVersion } = await client.append(stream, EVENT);
        const [event] = await client.readStream(stream, { direction: "backward", limit: 1 }).toArray();
        assert.deepEqual([event?.stream, event?.version], [stream, lastVersion]);
      }
      for (const dots of [".", ".."]) {
        assert.equal((await failure(client.streamInfo(dots), NotFoundError)).details.stream, dots);
        await client.append(`{${dots}}-a`, EVENT);
        assert.equal((await client.readTag(dots).toArray())[0]?.tag, dots);
      }
    });
  });
}

const client = new Client({ urls, timeoutMs: 60_000 });

test("reads page in both directions, and continue from their cursor", async () => {
  const tag = newEventId();
  const stream = `{${tag}}`;
  await client.append(stream, numbered(7), { labels: [tag] });
  type Options = { direction: "forward" | "backward"; pageSize: number; limit?: number; from?: never };
  const reads = [
    (options: Options) => client.readStream(stream, options),
    (options: Options) => client.readTag(tag, options),
    (options: Options) => client.readAll({ prefix: stream, ...options }),
    (options: Options) => client.find(tag, options),
  ];
  for (const read of reads) {
    for (const direction of ["forward", "backward"] as const) {
      const expected = direction === "forward" ? [1, 2, 3, 4, 5, 6, 7] : [7, 6, 5, 4, 3, 2, 1];
      const head = read({ direction, pageSize: 2, limit: 3 });
      const first = await head.toArray();
      const tail = read({ direction, pageSize: 3, from: head.cursor as never });
      assert.deepEqual(dataOf([...first, ...(await tail.toArray())]), expected);
      assert.deepEqual([head.done, tail.done], [false, true]);
    }
  }
  assert.deepEqual(await client.readStream(stream, { notTypes: ["T"], pageSize: 2 }).toArray(), []);
});

test("the cursor of a read is exact after each event", async () => {
  const tag = newEventId();
  for (let number = 0; number < 6; number++) {
    const stream = number % 2 ? `${tag}{${tag}}` : `${tag}-${number % 4}`;
    await client.append(stream, { type: "T", data: number }, { labels: [tag] });
  }
  type Options = { direction: "forward" | "backward"; pageSize?: number; from?: never };
  const reads = [
    (options: Options) => client.readTag(tag, options),
    (options: Options) => client.readAll({ prefix: tag, ...options }),
    (options: Options) => client.find(tag, options),
    (options: Options) => client.find(tag, { tag, ...options }),
  ];
  for (const read of reads) {
    for (const direction of ["forward", "backward"] as const) {
      const rest = dataOf(await read({ direction }).toArray());
      const reader = read({ direction, pageSize: direction === "forward" ? 4 : 100 });
      for await (const { data } of reader) {
        assert.equal(data, rest.shift());
        const from = reader.cursor as never;
        if (from !== 0) assert.deepEqual(dataOf(await read({ direction, from }).toArray()), rest);
      }
      assert.deepEqual(rest, []);
    }
  }
  const left = client.readAll({ prefix: tag });
  await collect(left, 2);
  const { before, after } = (await failure(left.toArray(), InvalidRequestError)).details;
  assert.throws(() => left.cursor, InvalidRequestError);
  assert.deepEqual(
    dataOf(await client.readAll({ prefix: tag, from: `${before}` }).toArray()),
    [1, 2, 3, 4, 5],
  );
  const subscription = client.subscribe({ prefix: tag, after: `${after}`, ordered: true, follow: false });
  assert.deepEqual(dataOf(await collect(subscription)), [2, 3, 4, 5]);
});

test("a client learns the founding id from a node", async () => {
  const ids: unknown[] = [];
  const own = new Client({
    urls,
    fetch: (url, init) => {
      ids.push(init.headers["x-allsource-founding-id"]);
      return fetch(url, init);
    },
  });
  await failure(own.streamInfo(newEventId()), NotFoundError);
  await own.append(newEventId(), EVENT);
  assert.deepEqual([ids[0], typeof ids.at(-1)], [undefined, "string"]);
});

test("a subscription continues a read of the whole store", async () => {
  const prefix = newEventId();
  await client.append(prefix, numbered(2));
  const read = client.readAll({ prefix });
  assert.equal((await read.toArray()).length, 2);
  await client.append(prefix, { type: "T", data: 3 });
  const subscription = client.subscribe({ prefix, after: read.cursor, ordered: true, follow: false });
  assert.deepEqual(dataOf(await collect(subscription)), [3]);
});

test("a timestamp keeps its microseconds, and passes to the clock", async () => {
  const stream = newEventId();
  await client.append(stream, EVENT);
  await client.append(stream, EVENT);
  const follower = new Client({ urls });
  const [first] = await collect(follower.subscribe({ stream }), 2);
  assert.equal(follower.clock, client.clock);
  assert.equal((await client.readStream(stream, { asOf: first?.timestamp }).toArray()).length, 1);
});

test("an append is dated after what its client has seen, within the leader's limit", async () => {
  const writer = new Client({ urls });
  const seen = Date.now() * 1000 + 300_000;
  writer.observe(seen);
  await writer.append(newEventId(), EVENT);
  assert(writer.clock > seen);
  writer.observe(seen + 3.6e9);
  assert.equal((await failure(writer.append(newEventId(), EVENT), RejectedError)).code, "timestamp_ahead");
  await writer.append(newEventId(), EVENT);
});

test("conditions, tags and marks guard an append to several streams", async () => {
  const tag = newEventId();
  const query = [{ labels: ["seat:1"] }];
  const read = client.readTag(tag, { query });
  assert.throws(() => read.lastNumber(), InvalidRequestError);
  await read.toArray();
  const failIf = { query, after: read.lastNumber() };
  const parts = ["a", "b"].map((name) => ({
    stream: `{${tag}}${name}`,
    events: [EVENT],
    labels: ["seat:1"],
  }));
  const marks = [{ name: tag, position: 7 }];
  const { streams, partition } = await client.appendMany(parts, { failIf, marks, expectedTag: 0 });
  assert.deepEqual(
    streams.map(({ lastVersion }) => lastVersion),
    [1, 1],
  );
  await failure(client.append(`{${tag}}c`, EVENT, { failIf }), ConditionFailedError);
  await failure(client.appendMany(parts, { expectedTag: 0 }), WrongExpectedTagError);
  await client.appendMany([], { partition, marks: [{ name: tag, position: 8 }] });
  await failure(client.appendMany([], { partition, marks }), MarkRefusedError);
  assert.equal((await client.mark(partition, tag)).position, 8);
});

test("timers are listed, fire, and are cancelled", async () => {
  const stream = newEventId();
  const event = { type: "Late", data: new Uint8Array([1]) };
  const timers = [
    { name: "soon", delayMs: 1, event: EVENT },
    { name: "late", due: new Date(Date.now() + 3.6e6), event },
  ];
  await client.append(stream, [], { timers });
  assert.equal((await collect(client.subscribe({ stream }), 1))[0]?.type, "T");
  assert.deepEqual(
    (await client.timers(stream)).map((timer) => timer.event.data),
    [event.data],
  );
  await failure(client.append(stream, [], { cancelTimers: ["soon"] }), TimerFiredError);
  await client.append(stream, [], { cancelTimers: ["late"] });
  assert.deepEqual(await client.timers(stream), []);
});

test("removals show in reads and subscriptions", async () => {
  const stream = newEventId();
  await client.append(stream, numbered(4));
  await client.truncate(stream, 3);
  await client.erase(stream, [3], { expectedVersion: 4 });
  const events = await client.readStream(stream).toArray();
  assert.deepEqual(
    events.map(({ erased, data }) => [erased, data]),
    [
      [true, null],
      [false, 4],
    ],
  );
  await failure(collect(client.subscribe({ stream, follow: false })), EventsDeletedError);
  const counts: number[] = [];
  const lenient = client.subscribe({ stream, follow: false, onDeleted: ({ count }) => counts.push(count) });
  assert.deepEqual([dataOf(await collect(lenient)), counts], [[null, 4], [2]]);
  await client.delete(stream, { forever: true });
  await failure(client.append(stream, EVENT), StreamDeletedError);
});

test("a read that a deletion overtakes leaves no hole", async () => {
  for (const direction of ["forward", "backward"] as const) {
    for (const remove of [(s: string) => client.truncate(s, 5), (s: string) => client.delete(s)]) {
      const stream = newEventId();
      await client.append(stream, numbered(6));
      const read = client.readStream(stream, { direction, pageSize: 2 });
      await read[Symbol.asyncIterator]().next();
      await remove(stream);
      await failure(read.toArray(), EventsDeletedError);
    }
  }
});
