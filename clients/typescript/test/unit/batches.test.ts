/** Concurrent appends share requests, and each call still behaves as if it were alone. */

import assert from "node:assert/strict";
import { test } from "node:test";
import {
  type Client,
  InvalidRequestError,
  OutcomeUnknownError,
  RejectedError,
  UnauthorizedError,
  WrongExpectedVersionError,
} from "../../src/index.js";
import {
  APPENDED,
  appended,
  EVENT,
  failure,
  hang,
  ok,
  type Reply,
  refusal,
  reset,
  type Sent,
  scripted,
} from "../fake.js";

const BATCH = "/v1/append/batch";
const CLOCK = "x-allsource-clock";

const stored = (stream: string, status = 201) => ({ status, result: { ...APPENDED, stream } });
const rejected = (status: number, error: string, details = {}) => ({
  status,
  error: { error, message: error, definite: status !== 504, ...details },
});

/** The streams of a request. */
function streamsOf({ path, json }: Sent): string[] {
  return path === BATCH
    ? json.appends.map(({ stream }: { stream: string }) => stream)
    : [path.split("/")[3] ?? ""];
}

const node: Reply = (request) =>
  (request.path === BATCH ? ok({ outcomes: streamsOf(request).map((s) => stored(s)) }) : appended)(request);
const shapes = (sent: Sent[]) => sent.map((request) => streamsOf(request).join(""));
const appendAll = (client: Client, streams: Iterable<string>) =>
  Promise.all([...streams].map((stream) => client.append(stream, EVENT)));
const tick = () => new Promise(setImmediate);

test("a lone append waits for no timer, also beside one that hangs", async (context) => {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const { client, sent } = scripted([hang, node]);
  void client.append("a", EVENT);
  await tick();
  for (const stream of "bcdefg") await client.append(stream, EVENT);
  assert.deepEqual(shapes(sent), [..."abcdefg"]);
});

test("a batch has a key, and no more conditional appends than a node stores rejections", async () => {
  const { client, sent } = scripted([node]);
  await Promise.all(Array.from({ length: 100 }, () => client.append("a", EVENT, { expectedVersion: 1 })));
  assert.equal(Math.max(...shapes(sent).map(({ length }) => length)), 32);
  assert.equal(new Set(sent.map(({ headers }) => headers["x-allsource-request-key"])).size, sent.length);
});

test("a cancellation without events goes alone, so that its retry has the same identity", async () => {
  const { client, sent } = scripted([node]);
  await Promise.all([appendAll(client, "ab"), client.append("c", [], { cancelTimers: ["t"] })]);
  assert.deepEqual(shapes(sent).sort(), ["ab", "c"]);
});

test("a call that is repeated does not give its key to another batch", async () => {
  let isDown = true;
  const { client, sent } = scripted([(request) => (isDown ? reset : node)(request)]);
  const options = { expectedVersion: 1, timeoutMs: 200 };
  const [unknown] = await Promise.all(
    [..."ab"].map((stream) => client.append(stream, EVENT, options).catch((error) => error)),
  );
  isDown = false;
  await Promise.all([unknown.retry({ timeoutMs: 200 }), client.append("c", EVENT, options)]);
  const keys = sent
    .filter(({ path }) => path === BATCH)
    .map(({ headers }) => headers["x-allsource-request-key"]);
  assert.deepEqual([keys.length, new Set(keys).size], [2, 2]);
});

test("appends collect while many requests are in flight, but do not wait for them", async (context) => {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const { client, sent } = scripted([hang]);
  for (const stream of "abcdefg") {
    void client.append(stream, EVENT);
    await tick();
  }
  context.mock.timers.tick(1);
  await tick();
  assert.deepEqual(shapes(sent), [..."abcd", "efg"]);
});

test("each call gets its own outcome, and is retried alone with the same ids", async () => {
  const outcomes = [
    stored("a"),
    stored("b", 200),
    rejected(409, "wrong_expected_version", { expected: 0, actual: 1 }),
    rejected(400, "invalid"),
    rejected(504, "outcome_unknown"),
  ];
  const { client, sent, nodes } = scripted([ok({ outcomes }), ok(APPENDED)]);
  const [a, b, c, , e] = await Promise.all([
    client.append("a", EVENT),
    client.append("b", EVENT),
    failure(client.append("c", EVENT, { expectedVersion: 0 }), WrongExpectedVersionError),
    failure(client.append("d", EVENT), InvalidRequestError),
    client.append("e", EVENT),
  ]);
  assert.deepEqual([a.stream, a.duplicate, b.stream, b.duplicate], ["a", false, "b", true]);
  assert.deepEqual([c.details.actual, e.duplicate], [1, false]);
  assert.deepEqual([shapes(sent), nodes()], [["abcde", "e"], "ab"]);
  assert.deepEqual(sent[1]?.json, sent[0]?.json.appends[4].append);
});

test("an append over a rate limit waits at its node", async () => {
  const outcomes = [stored("a"), rejected(503, "overloaded", { retry_after_ms: 1 })];
  const { client, nodes } = scripted([ok({ outcomes }), node]);
  await appendAll(client, "ab");
  assert.equal(nodes(), "aa");
});

test("after a lost or garbled response, every append may have committed", async () => {
  for (const lost of [reset, ok({ outcomes: [stored("a")] }), ok(null), refusal(500, "internal")]) {
    const { client, sent } = scripted([lost, refusal(403, "access_denied")]);
    const errors = await Promise.all(
      [..."ab"].map((s) => failure(client.append(s, EVENT), OutcomeUnknownError)),
    );
    assert.deepEqual(shapes(sent).sort(), ["a", "ab", "b"]);
    for (const [index, { eventIds }] of errors.entries()) {
      assert.deepEqual(eventIds, [sent[0]?.json.appends[index].append.events[0].id]);
    }
  }
});

test("a call with a signal does not wait for a slow append", async (context) => {
  context.mock.timers.enable({ apis: ["setTimeout"] });
  const { client, sent } = scripted([(request) => (request.path === BATCH ? hang : node)(request)]);
  void appendAll(client, "ab");
  await client.append("c", EVENT, { signal: new AbortController().signal });
  await tick();
  assert.deepEqual(shapes(sent).sort(), ["ab", "c"]);
});

test("a node gets less than half of a batch's time", async () => {
  const { client, sent } = scripted([node], { timeoutMs: 40_000, attemptTimeoutMs: 40_000 });
  await appendAll(client, "ab");
  assert(Number(sent[0]?.query.get("timeout")) < 20_000);
});

test("a call with a short timeout does not shorten that of the others", async () => {
  const reply: Reply = (request) => (streamsOf(request).includes("a") ? hang : node)(request);
  const { client, sent } = scripted([reply], { urls: "http://a" });
  await Promise.all([
    failure(client.append("a", EVENT, { timeoutMs: 50 }), OutcomeUnknownError),
    appendAll(client, "bc"),
  ]);
  const batch = sent.find(({ path }) => path === BATCH);
  assert(batch);
  assert.deepEqual(streamsOf(batch), ["b", "c"]);
  assert(Number(batch.query.get("timeout")) > 5000);
});

test("an address whose proxy lacks the route gets single appends, and the others get batches", async () => {
  let isDown = false;
  const retried: Error[] = [];
  const proxied: Reply = (request) =>
    (isDown ? reset : request.path === BATCH ? ok("a proxy's page", 404) : node)(request);
  const { client, sent, nodes } = scripted([(request) => (request.node === "a" ? proxied : node)(request)], {
    onRetry: (error) => retried.push(error),
  });
  await appendAll(client, "ab");
  await appendAll(client, "cd");
  assert.deepEqual([shapes(sent), nodes(), retried], [["ab", ..."abcd"], "aaaaa", []]);
  isDown = true;
  await client.append("e", EVENT);
  await appendAll(client, "fg");
  assert.deepEqual([shapes(sent).at(-1), nodes().at(-1)], ["fg", "b"]);
});

test("a proxy that does not implement the route gets single appends", async () => {
  const { client, sent } = scripted([ok("a proxy's page", 501), node]);
  await appendAll(client, "ab");
  await appendAll(client, "cd");
  assert.deepEqual(shapes(sent), ["ab", ..."abcd"]);
});

test("a proxy that has got the route gets batches again", async (context) => {
  const { client, sent } = scripted([ok("a proxy's page", 404), node]);
  await appendAll(client, "ab");
  const later = performance.now() + 61_000;
  context.mock.method(performance, "now", () => later);
  await appendAll(client, "cd");
  assert.deepEqual(shapes(sent), ["ab", "a", "b", "cd"]);
});

test("a batch that is rejected for one append's sake is sent again in parts", async () => {
  const pages = [401, 413].map((status) => ok("a proxy's page", status));
  for (const whole of [refusal(400, "invalid"), refusal(413, "too_large"), ...pages]) {
    const { client, sent } = scripted([whole, whole, node]);
    await Promise.all([failure(client.append("a", EVENT), RejectedError), client.append("b", EVENT)]);
    await appendAll(client, "cd");
    assert.deepEqual(shapes(sent), ["ab", "a", "b", "cd"]);
  }
  const { client } = scripted([refusal(401, "unauthorized")]);
  await Promise.all([..."ab"].map((stream) => failure(client.append(stream, EVENT), UnauthorizedError)));
});

test("calls with different tokens never share a request", async () => {
  let count = 0;
  const { client, sent } = scripted([node], { token: () => `t${count++ % 2}` });
  await appendAll(client, "abcd");
  assert.deepEqual(shapes(sent), ["ac", "bd"]);
  assert.deepEqual(
    sent.map(({ headers }) => headers.authorization),
    ["Bearer t0", "Bearer t1"],
  );
});

test("a batch carries the clock, and advances it", async () => {
  const { client, sent } = scripted([ok({ outcomes: [stored("a"), stored("b")] }, 200, { [CLOCK]: "9" })]);
  client.observe(7);
  await appendAll(client, "ab");
  assert.deepEqual([sent[0]?.headers[CLOCK], client.clock], ["7", 9]);
});

test("batches are bounded, and large appends go alone", async () => {
  const { client, sent } = scripted([node], { maxConcurrency: 1000 });
  const appendOf = (length: number) => client.append("s", { type: "T", data: "x".repeat(length) });
  const counts = () => sent.splice(0).map((request) => streamsOf(request).length);
  await appendAll(client, "s".repeat(300));
  assert.deepEqual(counts(), [256, 44]);
  await Promise.all(Array.from({ length: 20 }, () => appendOf(16_000)));
  assert.deepEqual(counts(), [16, 4]);
  await Promise.all([appendOf(17_000), appendOf(17_000)]);
  assert.deepEqual(counts(), [1, 1]);
});

test("batchAppends turns batches off", async () => {
  const { client, sent } = scripted([node], { batchAppends: false });
  await appendAll(client, "ab");
  assert.deepEqual(shapes(sent), ["a", "b"]);
});
