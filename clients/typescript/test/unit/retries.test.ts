import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { test } from "node:test";
import {
  Client,
  type ErrorCode,
  InvalidRequestError,
  OutcomeUnknownError,
  RejectedError,
  UnavailableError,
  WrongExpectedVersionError,
} from "../../src/index.js";
import {
  APPENDED,
  appended,
  busy,
  collect,
  EVENT,
  failure,
  hang,
  networkError,
  ok,
  type Reply,
  refusal,
  refused,
  removed,
  reset,
  scripted,
  stored,
} from "../fake.js";

const proxy = (status: number) => () => new Response("<html>", { status });
const conflict = (expected: unknown, actual: number) =>
  refusal(409, "wrong_expected_version", { expected, actual });

test("an append fails over with the same bytes, and the client stays at the new node", async () => {
  const failed: string[] = [];
  const onRetry = (_: Error, url: string) => failed.push(url);
  const { client, sent, nodes } = scripted([reset, refused, ok(APPENDED), appended], { onRetry });
  assert.equal((await client.append("s", EVENT)).duplicate, false);
  assert.equal(new Set(sent.map(({ body }) => body)).size, 1);
  await client.append("s", EVENT);
  assert.notEqual(sent[3]?.json.events[0].id, sent[0]?.json.events[0].id);
  assert.deepEqual([nodes(), client.url, failed], ["abcc", "http://c", ["http://a", "http://b"]]);
});

const MAY_HAVE_ARRIVED: Record<string, Reply> = {
  "a reset": reset,
  "a browser's network error": networkError(),
  "a proxy's 502": proxy(502),
  "a proxy's 503": proxy(503),
  "a proxy's 408": proxy(408),
  "a redirect": proxy(301),
  "a 200 that is not JSON": proxy(200),
  "a proxy's 200 with JSON": ok({ status: "maintenance" }),
  outcome_unknown: refusal(504, "outcome_unknown"),
  internal: refusal(500, "internal"),
};
for (const [name, reply] of Object.entries(MAY_HAVE_ARRIVED)) {
  test(`after ${name}, a definite unavailability leaves a write unknown, and a read rejected`, async () => {
    await failure(scripted([reply, busy]).client.append("s", EVENT), OutcomeUnknownError);
    await failure(scripted([reply, busy]).client.streamInfo("s"), UnavailableError);
  });
}

const NEVER_ARRIVED: Record<string, Reply> = {
  "a refused connection": refused,
  "refusals at all addresses": networkError({ errors: [{ syscall: "connect" }, { syscall: "connect" }] }),
  "an unknown host": networkError({ code: "ENOTFOUND", syscall: "getaddrinfo" }),
  "a bad certificate": networkError({ code: "UNABLE_TO_VERIFY_LEAF_SIGNATURE" }),
  "a proxy's 429": proxy(429),
  shutting_down: refusal(503, "shutting_down"),
};
for (const [name, reply] of Object.entries(NEVER_ARRIVED)) {
  test(`after ${name}, an append is still rejected`, async () => {
    const error = await failure(scripted([reply, busy]).client.append("s", EVENT), UnavailableError);
    assert.deepEqual([error.code, error.definite], ["no_majority", true]);
  });
}

test("after a lost response, only a rejection that no attempt can get past is final", async () => {
  const final = [conflict(1, 2), conflict("no_stream", 1), refusal(409, "condition_failed", { number: 3 })];
  const open = [
    refusal(403, "quota_exceeded"),
    conflict(3, 2),
    conflict("exists", 0),
    refusal(409, "condition_failed"),
    refusal(403, "access_denied"),
  ];
  for (const reply of final) await failure(scripted([reset, reply]).client.append("s", EVENT), RejectedError);
  for (const reply of open) {
    const error = await failure(scripted([reset, reply]).client.append("s", EVENT), OutcomeUnknownError);
    assert(error.cause instanceof RejectedError);
  }
});

test("after a lost response, no rejection of an append without events is final", async () => {
  const timers = [{ name: "t", delayMs: 1, event: EVENT }];
  const timed = scripted([reset, conflict(1, 2)]).client.append("s", [], { timers, expectedVersion: 1 });
  await failure(timed, OutcomeUnknownError);
  const { client } = scripted([reset, refusal(409, "mark_refused")]);
  await failure(
    client.appendMany([], { partition: 0, marks: [{ name: "m", position: 1 }] }),
    OutcomeUnknownError,
  );
});

test("a rejection is typed, and is not retried", async () => {
  const { client, nodes } = scripted([conflict(1, 2), proxy(401)]);
  const error = await failure(client.append("s", EVENT), WrongExpectedVersionError);
  assert.deepEqual([error.name, error.details.actual], ["WrongExpectedVersionError", 2]);
  assert.equal((await failure(client.append("s", EVENT), RejectedError)).code, "http_error");
  assert.equal(nodes(), "aa");
});

test("retry() repeats the ids, and remembers the earlier attempts", async () => {
  const { client, sent } = scripted([reset, ...Array(6).fill(busy), ok(APPENDED)]);
  const first = await failure(client.append("s", [EVENT, EVENT]), OutcomeUnknownError);
  const second = await failure(first.retry(), OutcomeUnknownError);
  assert.deepEqual(await second.retry(), await scripted([appended]).client.append("s", EVENT));
  assert.deepEqual(
    sent.at(-1)?.json.events,
    first.eventIds.map((id) => ({ id, ...EVENT })),
  );
  assert.equal(first.eventIds.length, 2);
});

test("a removal is repeated with its key after a lost response", async () => {
  const removals: ((client: Client) => Promise<unknown>)[] = [
    (client) => client.delete("s"),
    (client) => client.erase("s", "all"),
    (client) => client.delete("s", { expectedVersion: 3 }),
    (client) => client.erase("s", [1]),
    (client) => client.truncate("s", 2),
  ];
  for (const remove of removals) {
    const { client, sent, nodes } = scripted([refused, reset, removed]);
    await remove(client);
    const [key, ...others] = sent.map(({ headers }) => headers["x-allsource-request-key"]);
    assert(key);
    assert.deepEqual([nodes(), others], ["abc", [key, key]]);
  }
});

test("a node that hangs is left, and its request is aborted", async () => {
  const stalledBody = () => new Response(new ReadableStream(), { status: 201 });
  const { client, sent, nodes } = scripted([hang, stalledBody, appended], { attemptTimeoutMs: 20 });
  await client.append("s", EVENT);
  assert(nodes().startsWith("abc") && sent[0]?.signal.aborted && sent[1]?.signal.aborted);
  await failure(scripted([hang], { timeoutMs: 50 }).client.append("s", EVENT), OutcomeUnknownError);
});

test("Retry-After keeps the client from that node, and a rate limit from all", async () => {
  const avoiding = scripted([busy, refused, refused, appended]);
  await avoiding.client.append("s", EVENT);
  assert.equal(avoiding.nodes(), "abcb");
  const limited = scripted([refusal(503, "overloaded", { retry_after_ms: 50 }), appended]);
  const start = performance.now();
  await limited.client.append("s", EVENT);
  assert(performance.now() - start >= 50);
  assert.equal(limited.nodes(), "aa");
});

test("each node of another cluster is asked once", async () => {
  const { client, sent, nodes } = scripted([refusal(412, "wrong_cluster")], { foundingId: "f1" });
  assert.equal((await failure(client.append("s", EVENT), RejectedError)).code, "wrong_cluster");
  assert.deepEqual([nodes(), sent[0]?.headers["x-allsource-founding-id"]], ["abc", "f1"]);
});

test("an aborted write is unknown only if it was sent", async () => {
  const stop = new AbortController();
  const { client, nodes } = scripted([
    (request) => {
      stop.abort();
      return hang(request);
    },
  ]);
  const error = await failure(client.append("s", EVENT, { signal: stop.signal }), OutcomeUnknownError);
  assert.equal(error.cause, stop.signal.reason);
  await assert.rejects(client.append("s", EVENT, { signal: stop.signal }), { name: "AbortError" });
  assert.deepEqual([nodes(), client.url], ["a", "http://a"]);
});

test("calls beyond maxConcurrency wait, and share one listener on their signal", async () => {
  let [active, peak] = [0, 0];
  const slow: Reply = async (request) => {
    peak = Math.max(peak, ++active);
    await new Promise(setImmediate);
    active--;
    return appended(request);
  };
  const { client } = scripted([slow], { maxConcurrency: 3, batchAppends: false });
  const { signal } = new AbortController();
  await Promise.all(Array.from({ length: 50 }, () => client.append("s", EVENT, { signal })));
  assert.deepEqual([peak, getEventListeners(signal, "abort").length], [3, 1]);
});

test("a call that times out in the queue is rejected, and takes no permit with it", async () => {
  const { client } = scripted([hang, appended], { maxConcurrency: 1 });
  const stop = new AbortController();
  const first = failure(client.append("s", EVENT, { signal: stop.signal }), OutcomeUnknownError);
  const error = await failure(client.append("s", EVENT, { timeoutMs: 10 }), UnavailableError);
  assert.equal(error.code, "queue_full");
  stop.abort();
  await first;
  await client.append("s", EVENT);
});

test("the token is fetched for each attempt, and a bad one is not echoed", async () => {
  let count = 0;
  const { client, sent } = scripted([refused, appended], { token: async () => `t${++count}\n` });
  await client.append("s", EVENT);
  assert.deepEqual(
    sent.map(({ headers }) => headers.authorization),
    ["Bearer t1", "Bearer t2"],
  );
  const broken = scripted([], { token: "se\ncret" }).client;
  assert(!(await failure(broken.append("s", EVENT), InvalidRequestError)).message.includes("cret"));
});

test("appends carry the highest timestamp, until a leader finds it too far ahead", async () => {
  const at = (clock: number) => ok(APPENDED, 201, { "x-allsource-clock": String(clock) });
  const ahead = refusal(409, "timestamp_ahead", { after_us: 9e9, now_us: 1000 });
  const { client, sent } = scripted([at(9e9), at(5), ahead, at(9e9 + 1), at(2000)]);
  await client.append("s", EVENT);
  await client.append("s", EVENT);
  await client.append("s", EVENT);
  await client.append("s", EVENT);
  const carried = sent.map(({ headers }) => Number(headers["x-allsource-clock"] ?? 0));
  assert.deepEqual([carried, client.clock], [[0, 9e9, 9e9, 1000, 1000], 2000]);
});

test("an observed timestamp that is too far ahead fails one append", async () => {
  const { client } = scripted([refusal(409, "timestamp_ahead", { after_us: 9e9, now_us: 1000 }), appended]);
  client.observe(9e9);
  assert.equal((await failure(client.append("s", EVENT), RejectedError)).code, "timestamp_ahead");
  await client.append("s", EVENT);
});

test("a deletion is not held up by a timestamp that is too far ahead", async () => {
  const { client, sent } = scripted([
    refusal(409, "timestamp_ahead", { after_us: 9e9, now_us: 1000 }),
    removed,
  ]);
  client.observe(9e9);
  await client.delete("s");
  assert.deepEqual(
    sent.map(({ headers }) => headers["x-allsource-clock"]),
    ["9000000000", "1000"],
  );
});

test("bad arguments are rejected before anything is sent", async () => {
  const { client, sent } = scripted([appended]);
  const calls = [
    client.append("\ud800", EVENT),
    client.append(undefined as never, EVENT),
    client.append("s", { type: "T", data: undefined }),
    client.append("s", { ...EVENT, labels: ["x"] } as never),
    client.append("s", EVENT, { expected_version: 1 } as never),
    client.append("s", EVENT, { expectedVersion: NaN }),
    client.append("s", EVENT, { timeoutMs: NaN }),
    client.append("s", [], { timers: [{ name: "t", event: EVENT, due: new Date("never") }] }),
    client.delete("s", { expectedversion: 1 } as never),
    client.erase("s", undefined as never),
  ];
  await Promise.all(calls.map((call) => failure(call, InvalidRequestError)));
  assert.equal(sent.length, 0);
  for (const urls of [[], "localhost:8101", "http://user:secret@a", "http://a?b"]) {
    assert.throws(() => new Client({ urls }), InvalidRequestError);
  }
});

test("all attempts of a removal have one key, and the next call has another", async () => {
  const { client, sent } = scripted([reset, removed]);
  await client.truncate("s", 2);
  await client.truncate("s", 2);
  const [first, second, third] = sent.map(({ headers }) => headers["x-allsource-request-key"]);
  assert(first && first === second && third && third !== first);
});

test("an append has a key if a later one can make its copy valid", async () => {
  const { client, sent } = scripted([reset]);
  const options = [
    {},
    { expectedVersion: "no_stream" },
    { expectedVersion: 3 },
    { cancelTimers: ["t"] },
  ] as const;
  const hasKey = [];
  for (const each of options) {
    await client.append("s", { type: "T", data: 1 }, { ...each, timeoutMs: 50 }).catch(() => {});
    hasKey.push(sent.at(-1)?.headers["x-allsource-request-key"] !== undefined);
  }
  assert.deepEqual(hasKey, [false, false, true, true]);
});

test("a query that is too long for a URL goes into the body", async () => {
  const types = Array.from({ length: 256 }, (_, number) => `${"T?".repeat(50)}${number}`);
  const { client, sent } = scripted([ok({ events: [], next_from: null })]);
  await client.readTag("t", { types }).toArray();
  assert.deepEqual([sent[0]?.method, sent[0]?.path], ["QUERY", "/v1/tags/t/events"]);
  assert.deepEqual(new URLSearchParams(sent[0]?.body ?? "").getAll("type"), types);
});

test("no call takes a proxy's JSON for a node's response", async () => {
  const { client } = scripted([ok({ status: "maintenance" })], { urls: "http://a", timeoutMs: 30 });
  const place = { partition: 0, firstPosition: 1, lastPosition: 1, token: "0:1" };
  const writes = [
    client.appendMany([{ stream: "s", events: [EVENT] }]),
    client.erase("s", [1]),
    client.truncate("s", 2),
    client.delete("s"),
    client.eraseByLabel("l"),
  ];
  const others = [
    client.waitFor("g", place, { waitMs: 1 }),
    client.groupState("g"),
    client.readStream("s").toArray(),
    client.streamInfo("s"),
    client.timers("s"),
    client.mark(0, "m"),
    client.consume("g", () => {}),
  ];
  await Promise.all([
    ...writes.map((call) => failure(call, OutcomeUnknownError)),
    ...others.map((call) => failure(call, UnavailableError)),
  ]);
});

test("a new client tries the other addresses after a proxy's 404", async () => {
  const { client, nodes } = scripted([proxy(404), appended]);
  await client.append("s", EVENT);
  assert.equal(nodes(), "ab");
  const wrong = scripted([proxy(404)]);
  const error = await failure(wrong.client.append("s", EVENT), RejectedError);
  assert.deepEqual([error.name, wrong.nodes()], ["RejectedError", "abc"]);
});

/** The codes that the type lists, without its `string`. */
type Listed<Code> = Code extends unknown ? (string extends Code ? never : Code) : never;
const OF_A_DATABASE: [number, Listed<ErrorCode>][] = [
  [403, "read_only"],
  [409, "store_moved"],
  [501, "needs_nodes"],
];

for (const [status, code] of OF_A_DATABASE) {
  test(`${code} is final for every kind of call`, async () => {
    const { client, nodes } = scripted([refusal(status, code)]);
    for (const call of [
      () => client.append("s", EVENT),
      () => collect(client.readStream("s")),
      () => collect(client.subscribe({})),
      () => client.consume("g", () => {}),
    ]) {
      const error = await failure(call(), RejectedError);
      assert.deepEqual([error.name, error.code], ["RejectedError", code]);
    }
    assert.equal(nodes(), "aaaa");
  });
}

test("the client keeps to the store that responded first", async () => {
  const FOUNDING = "x-allsource-founding-id";
  const [first, second] = [ok(APPENDED, 201, { [FOUNDING]: "1" }), ok(APPENDED, 201, { [FOUNDING]: "2" })];
  const other: Reply = (request) =>
    (request.headers[FOUNDING] ? refusal(412, "wrong_cluster") : second)(request);
  const { client, sent, nodes } = scripted([first, ok("bad gateway", 502), other, first]);
  await client.append("s", EVENT);
  await client.append("s", EVENT);
  assert.deepEqual(
    [nodes(), sent.map(({ headers }) => headers[FOUNDING])],
    ["aabc", [undefined, "1", "1", "1"]],
  );

  const racing = scripted([first, second, first], { batchAppends: false });
  await Promise.all([racing.client.append("s", EVENT), racing.client.append("s", EVENT)]);
  assert.equal(racing.sent.at(-1)?.headers[FOUNDING], "1");
});

test("a failed toArray leaves the cursor, so that a second one returns every event", async () => {
  const page = (version: number, next_from: number | null) =>
    ok({ events: [stored(version)], first_version: 1, next_from });
  const { client } = scripted([page(1, 2), refusal(403, "access_denied"), page(1, 2), page(2, null)]);
  const reader = client.readStream("s");
  await assert.rejects(reader.toArray());
  assert.equal(reader.cursor, undefined);
  assert.equal((await reader.toArray()).length, 2);
  await assert.rejects(reader.toArray(), /has returned its events/);
});
