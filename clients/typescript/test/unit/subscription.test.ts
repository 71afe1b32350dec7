import assert from "node:assert/strict";
import { once } from "node:events";
import { Readable } from "node:stream";
import { mock, test } from "node:test";
import { EventsDeletedError, HistoryChangedError, UnavailableError } from "../../src/index.js";
import { EventStreamParser } from "../../src/sse.js";
import { busy, collect, failure, hang, ok, type Reply, refusal, refused, scripted, stored } from "../fake.js";

const message = (kind: string, id: string, data: object = {}) =>
  `event: ${kind}\nid: ${id}\ndata: ${JSON.stringify(data)}\n\n`;
const event = (version: number) => message("event", `c${version}`, stored(version));
const end = (error: string) => message("end", "ignored", { error, message: error, definite: true });

/** A response with these chunks, after which the connection closes, breaks, or stays silent. */
function stream(chunks: string[], then: "close" | "break" | "silence" = "silence", cancel = () => {}): Reply {
  return () => {
    const pending = [...chunks];
    const body = new ReadableStream(
      {
        pull(controller) {
          if (pending.length > 0) controller.enqueue(new TextEncoder().encode(pending.shift()));
          else if (then === "close") controller.close();
          else if (then === "break") controller.error(new TypeError("terminated"));
        },
        cancel,
      },
      { highWaterMark: 0 },
    );
    return new Response(body, { headers: { "content-type": "text/event-stream" } });
  };
}

test("the parser gives the same messages wherever the bytes are split", () => {
  const bytes = new TextEncoder().encode(
    ": hi\nid: 1\n\nevent:e\r\ndata: é😀\u2028\r\ndata:  b\r\n\r\nid: cut",
  );
  for (let size = 1; size <= bytes.length; size++) {
    const parser = new EventStreamParser();
    const messages = [];
    for (let at = 0; at < bytes.length; at += size) {
      messages.push(...parser.push(bytes.subarray(at, at + size)));
    }
    assert.deepEqual(messages, [{ id: "1" }, { event: "e", data: "é😀\u2028\n b" }]);
  }
});

test("a subscription resumes from its cursor after every kind of failure", async () => {
  const { client, sent, nodes } = scripted([
    stream(["id: c0\n\n"], "close"),
    stream([event(1), event(2).slice(0, -1)], "break"),
    refused,
    stream([event(2) + end("shutting_down")]),
    ok({ a: "proxy's page" }),
    stream([event(3)]),
  ]);
  const events = await collect(client.subscribe({ from: "end" }), 3);
  assert.deepEqual(
    events.map(({ version, cursor }) => `${version}${cursor}`),
    ["1c1", "2c2", "3c3"],
  );
  const starts = sent.map(({ query }) => query.get("after") ?? query.get("from"));
  assert.deepEqual(starts, ["end", "c0", "c1", "c1", "c2", "c2"]);
  assert.equal(nodes(), "abcabc");
  assert.equal(client.clock, Date.parse("2026-01-31T12:00:00Z") * 1000 + 1);
});

test("a silent connection is closed and replaced", async () => {
  const cancel = mock.fn();
  const { client, nodes } = scripted([1, 2].map((version) => stream([event(version)], "silence", cancel)));
  assert.equal((await collect(client.subscribe({ idleTimeoutMs: 20 }), 2)).length, 2);
  assert.deepEqual([nodes(), cancel.mock.callCount()], ["ab", 2]);
});

test("an idle subscription leaves a node that has lost its peers", async () => {
  const idle = stream([event(1), "id: c1\n\n", "id: c1\n\n"]);
  const { client, sent, nodes } = scripted([idle, ok({}), refusal(503, "not_ready"), stream([event(2)])]);
  await collect(client.subscribe(), 2);
  assert.deepEqual([nodes(), sent[1]?.path], ["aaab", "/health/ready"]);
});

test("only the first connection gives up", async () => {
  await failure(collect(scripted([busy]).client.subscribe()), UnavailableError);
  const { client } = scripted([stream([event(1)], "close"), busy, busy, busy, stream([event(2)])]);
  assert.equal((await collect(client.subscribe(), 2)).length, 2);
});

test("a permanent error ends the iteration after the events before it", async () => {
  const subscription = scripted([stream([event(1) + end("history_changed")])]).client.subscribe();
  await failure(collect(subscription), HistoryChangedError);
  assert.equal(subscription.cursor, "c1");
});

test("deleted events are an error or a callback, and the cursor waits for the callback", async () => {
  const deleted = message("deleted", "c3", { count: 2, partition: 0 });
  const { client } = scripted([stream([event(1) + deleted + event(4)])]);
  const strict = client.subscribe();
  const error = await failure(collect(strict), EventsDeletedError);
  assert.deepEqual([error.details, strict.cursor], [{ count: 2, partition: 0, cursor: "c3" }, "c1"]);
  const seen: unknown[] = [];
  const lenient = client.subscribe({ onDeleted: ({ count }): unknown => seen.push(count, lenient.cursor) });
  await collect(lenient, 2);
  assert.deepEqual(seen, [2, "c1"]);
});

test("the cursor is never ahead of the events that the loop has received", async () => {
  const subscription = scripted([stream([event(1) + event(2) + event(3)])]).client.subscribe();
  for await (const { version } of subscription) {
    assert.equal(subscription.cursor, `c${version}`);
    if (version === 2) break;
  }
});

test("an abort ends a waiting subscription, closes its connection, and blames no node", async () => {
  const [stop, cancel] = [new AbortController(), mock.fn()];
  const { client } = scripted([stream([message("caught-up", "c0")], "silence", cancel)]);
  const onCaughtUp = () => setTimeout(() => stop.abort());
  await assert.rejects(collect(client.subscribe({ signal: stop.signal, onCaughtUp })), {
    name: "AbortError",
  });
  assert.deepEqual([cancel.mock.callCount(), client.url], [1, "http://a"]);
});

test("return(), throw() and destroy() end a subscription that waits for an event", async () => {
  const ways = [
    async (events: AsyncGenerator) => {
      const next = events.next();
      return async () =>
        assert.deepEqual([(await events.return(undefined)).done, (await next).done], [true, true]);
    },
    async (events: AsyncGenerator) => {
      events.next();
      return () => assert.rejects(events.throw(new RangeError()), RangeError);
    },
    async (events: AsyncGenerator) => {
      const readable = Readable.from(events).resume();
      return () => once(readable.destroy(), "close");
    },
  ];
  for (const way of ways) {
    for (const isConnected of [true, false]) {
      const cancel = mock.fn();
      const { client, sent } = scripted([isConnected ? stream([], "silence", cancel) : hang]);
      const leave = await way(client.subscribe({ idleTimeoutMs: 1e9 })[Symbol.asyncIterator]());
      while (sent.length === 0) await new Promise(setImmediate);
      await new Promise(setImmediate);
      await leave();
      assert(isConnected ? cancel.mock.callCount() === 1 : sent[0]?.signal.aborted);
      assert.deepEqual([sent.length, client.url], [1, "http://a"]);
    }
  }
});

test("an abort closes the connection while nobody asks for the next event", async () => {
  const [stop, cancel] = [new AbortController(), mock.fn()];
  const { client } = scripted([stream([event(1)], "silence", cancel)]);
  await client.subscribe({ signal: stop.signal })[Symbol.asyncIterator]().next();
  stop.abort();
  assert.equal(cancel.mock.callCount(), 1);
});

test("a proxy's own response is an outage once a node has responded, unless it is about the request", async () => {
  const page = (status: number) => ok("a proxy's page", status);
  await assert.rejects(collect(scripted([page(404)]).client.subscribe()), { name: "RejectedError" });
  const { client } = scripted([
    stream([event(1)], "close"),
    page(404),
    page(403),
    stream([event(2)]),
    page(413),
  ]);
  assert.equal((await collect(client.subscribe(), 2)).length, 2);
  await assert.rejects(client.streamInfo("s"), { name: "RejectedError" });
});

test("the cursor never passes an event whose loop body threw", async () => {
  const subscription = scripted([stream([event(1) + event(2) + event(3)])]).client.subscribe();
  let kept: string | undefined;
  await assert.rejects(async () => {
    for await (const { version } of subscription) {
      if (version === 2) throw new RangeError();
      kept = subscription.cursor;
    }
  }, RangeError);
  assert.equal(kept, "c1");
  const error = { details: { stream: "s", version: 2, before: "c1", after: "c2" } };
  assert.throws(() => subscription.cursor, error);
  await assert.rejects(collect(subscription), error);
});

test("after its signal, the cursor is past the last event that the body finished", async () => {
  const stop = new AbortController();
  const subscription = scripted([stream([event(1) + event(2)])]).client.subscribe({ signal: stop.signal });
  await assert.rejects(async () => {
    for await (const _ of subscription) stop.abort();
  });
  assert.equal(subscription.cursor, "c1");
});
