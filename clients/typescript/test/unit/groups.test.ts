import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import {
  AccessDeniedError,
  HandlerFailedError,
  InvalidRequestError,
  Park,
  QuotaExceededError,
  UnavailableError,
} from "../../src/node/index.js";
import {
  appended,
  busy,
  EVENT,
  failure,
  hang,
  ok,
  type Reply,
  refusal,
  reset,
  scripted,
  stored,
} from "../fake.js";

const joined = (member: string, lease_ms = 60_000) => ok({ member, lease_ms }, 201);
const done = ok({ member: "m1", lease_ms: 60_000 });
const claims = [{ partition: 0, generation: 9 }];
const batch = (number: number, ...versions: number[]) =>
  ok({ batch: number, attempt: 1, claims, warnings: [], events: versions.map((version) => stored(version)) });

/** A worker's cluster. Each action has its replies, and the worker is stopped when the fetches run out. */
function cluster(replies: Record<string, Reply[]>) {
  const stop = new AbortController();
  const log: string[] = [];
  const warnings: string[] = [];
  const { client } = scripted([
    (request) => {
      const [member, action = request.method === "DELETE" ? "leave" : "join"] = request.path
        .split("/")
        .slice(5);
      if (action !== "heartbeat")
        log.push(
          [action, member, ...Object.values(request.json ?? {})]
            .filter((part) => part !== undefined)
            .join(" "),
        );
      const reply = replies[action]?.shift();
      if (!reply && action === "fetch") stop.abort();
      return (reply ?? (action === "fetch" ? hang : action === "join" ? joined("m1") : done))(request);
    },
  ]);
  const options = { signal: stop.signal, onWarning: (text: string) => warnings.push(text) };
  return { client, log, stop, warnings, options };
}

test("a worker reports the event that failed, and handles none after it", async () => {
  const { client, log, options } = cluster({ fetch: [batch(1, 1, 2, 3), batch(2, 4, 5), batch(3, 6)] });
  const seen: number[] = [];
  await client.consume(
    "g",
    ({ version }, { generation }) => {
      seen.push(version * generation);
      if (version === 2) throw new TypeError("half an emoji: \ud83d");
      if (version === 4) throw new Park("bad data");
    },
    options,
  );
  assert.deepEqual(seen, [9, 18, 36, 54]);
  const settled = log.filter((line) => !line.startsWith("fetch"));
  assert.deepEqual(settled, [
    "join",
    "retry m1 1 1 TypeError: half an emoji: \ufffd",
    "park m1 2 0 bad data",
    "ack m1 3",
    "leave m1",
  ]);
});

test("a worker reports that a quota has rejected its output", async () => {
  const { client, log, options } = cluster({ fetch: [batch(1, 1)] });
  const cause = new QuotaExceededError("quota_exceeded", "full");
  await client.consume("g", () => Promise.reject(new Error("no invoice", { cause })), options);
  assert.equal(log[2], "retry m1 1 0 Error: no invoice true");
});

for (const method of ["consume", "consumeBatches"] as const) {
  test(`the appends of a handler of ${method}, and no others, use the margin above a quota`, async () => {
    const { client, log, options } = cluster({ fetch: [batch(1, 1)] });
    const full = refusal(403, "quota_exceeded");
    const output = scripted([(sent) => (sent.query.get("from_handler") === "true" ? appended : full)(sent)]);
    const handler = async () => {
      await output.client.append("s", [EVENT]);
      await output.client.appendMany([{ stream: "s", events: [EVENT] }]);
    };
    await client[method]("g", handler, options);
    assert.equal(log[2], "ack m1 1");
    await failure(handler(), QuotaExceededError);
  });
}

test("a batch handler's failure names no event, whatever it throws", async () => {
  const { client, log, options } = cluster({ fetch: [batch(1, 1, 2)] });
  await client.consumeBatches("g", () => Promise.reject(Object.create(null)), options);
  assert.match(log[2] ?? "", /^retry m1 1 \D/);
});

test("a stopped worker finishes its event, acknowledges it, and leaves", async () => {
  const { client, log, stop, options } = cluster({ fetch: [batch(1, 1, 2), batch(2, 3)] });
  const aborted: boolean[] = [];
  await client.consume(
    "g",
    (_, { signal }) => {
      stop.abort();
      aborted.push(signal.aborted);
    },
    options,
  );
  assert.deepEqual([aborted, log], [[false], ["join", "fetch m1", "ack m1 1 1", "leave m1"]]);
});

test("a handler that fails at the stop does not make the successor repeat earlier events", async () => {
  const { client, log, stop, options, warnings } = cluster({ fetch: [batch(1, 1, 2, 3)] });
  await client.consume(
    "g",
    ({ version }) => {
      if (version === 3) stop.abort();
      stop.signal.throwIfAborted();
    },
    options,
  );
  assert.deepEqual([log.slice(2), warnings.length], [["ack m1 1 2", "leave m1"], 1]);
});

test("an event that has overtaken a failure is handled again only under a new claim", async () => {
  const events = [stored(1), { ...stored(2), stream: "t" }];
  const under = (generation: number, batch: number) =>
    ok({ batch, attempt: 1, claims: [{ partition: 0, generation }], warnings: [], events });
  const { client, log, options } = cluster({ fetch: [under(1, 1), under(1, 2), under(2, 3)] });
  const seen: string[] = [];
  await client.consume(
    "g",
    ({ stream }, { generation }) => {
      seen.push(stream);
      if (stream === "s" && generation === 1) throw new Error("no");
    },
    { ...options, concurrency: 2 },
  );
  assert.equal(seen.join(""), "stsst");
  assert.deepEqual(
    log.filter((line) => /^(ack|retry)/.test(line)),
    ["retry m1 1 0 Error: no", "retry m1 2 0 Error: no", "ack m1 3"],
  );
});

const OF_STREAMS = [..."abcd"].map((stream, at) => ({ ...stored(at + 1), stream }));
const part = (batch: number, from: number, to: number) =>
  ok({ batch, attempt: 1, claims, warnings: [], events: OF_STREAMS.slice(from, to) });

/** The first event stops the worker and fails, after the next two have overtaken it. */
async function stopBehindOvertakers(error: Error, fetch: Reply[]) {
  const { client, log, stop, options, warnings } = cluster({ fetch });
  let seen = "";
  await client.consume(
    "g",
    async ({ stream }) => {
      seen += stream;
      if (stream !== "a") return;
      await new Promise(setImmediate);
      stop.abort();
      throw error;
    },
    { ...options, concurrency: 2 },
  );
  return { seen, warnings, settled: log.filter((line) => !/^(fetch|join)/.test(line)) };
}

test("a stopped worker acknowledges the events that have overtaken a parked one", async () => {
  const parked = ok({ batch: null, warnings: ["parked"] });
  assert.deepEqual(
    await stopBehindOvertakers(new Park("no"), [part(1, 0, 3), parked, part(2, 1, 2), part(3, 2, 4)]),
    {
      seen: "abc",
      warnings: ["parked"],
      settled: ["park m1 1 0 no", "ack m1 2", "ack m1 3 1", "leave m1"],
    },
  );
});

test("a worker that is stopped during its join leaves the group", async () => {
  const stopping: Reply = async (request) => {
    stop.abort();
    await new Promise((resolve) => setTimeout(resolve));
    return joined("m1")(request);
  };
  const { client, log, stop, options } = cluster({ join: [stopping] });
  await client.consume("g", () => {}, options);
  assert.deepEqual(log, ["join", "leave m1"]);
});

test("a stopped worker also acknowledges them if the last attempt parks the event", async () => {
  const stopping: Reply = (request) => {
    stop.abort();
    return done(request);
  };
  const { client, log, stop, options } = cluster({
    fetch: [part(1, 0, 3), part(2, 1, 3)],
    retry: [stopping],
  });
  const handle = async ({ stream }: { stream: string }) => {
    if (stream !== "a") return;
    await new Promise(setImmediate);
    throw new Error("no");
  };
  await client.consume("g", handle, { ...options, concurrency: 2, attempts: 1, poison: "park" });
  assert.deepEqual(log.slice(-2), ["ack m1 2", "leave m1"]);
});

test("a stopped worker says how many events have overtaken a failed one", async () => {
  const { warnings, settled } = await stopBehindOvertakers(new Error("no"), [part(1, 0, 3)]);
  assert.deepEqual(settled, ["leave m1"], "the stop may have caused the failure");
  assert.deepEqual(warnings.slice(1), ["group g: the next worker may repeat 2 of the handled events"]);
});

test("a notice waits for the events of the stream that it is about", async () => {
  const notice = { ...stored(2), stream: "$deletions/0-1", data: { operation: "erase", stream: "s" } };
  const events = [stored(1), notice];
  const { client, options } = cluster({ fetch: [ok({ batch: 1, claims, warnings: [], events })] });
  const seen: number[] = [];
  await client.consume(
    "g",
    async ({ position }) => {
      seen.push(position);
      await new Promise(setImmediate);
      seen.push(position);
    },
    { ...options, concurrency: 2 },
  );
  assert.deepEqual(seen, [1, 1, 2, 2]);
});

test("concurrency is rejected where it cannot apply", async () => {
  const { client } = cluster({});
  for (const options of [{ concurrency: 0 }, { concurrency: 1.5 }, { concurrency: 2, ordered: true }]) {
    await failure(
      client.consume("g", () => {}, options),
      InvalidRequestError,
    );
  }
  await failure(
    client.consumeBatches("g", () => {}, { concurrency: 2 }),
    InvalidRequestError,
  );
});

test("a lost batch aborts its handler, and is not settled", async () => {
  const heartbeat = [done, refusal(409, "batch_lost")];
  const { client, log, options } = cluster({
    join: [joined("m1", 1000)],
    fetch: [batch(1, 1, 2)],
    heartbeat,
  });
  const seen: number[] = [];
  await client.consume(
    "g",
    async ({ version }, { signal }) => {
      seen.push(version);
      await once(signal, "abort");
    },
    options,
  );
  assert.deepEqual([seen, log], [[1], ["join", "fetch m1", "fetch m1", "leave m1"]]);
});

test("a handler is aborted when no heartbeat gets through within the lease", async () => {
  const { client, options } = cluster({
    join: [joined("m1", 200)],
    fetch: [batch(1, 1)],
    heartbeat: Array(20).fill(hang),
  });
  let reason: unknown;
  await client.consume(
    "g",
    async (_, { signal }) => {
      await once(signal, "abort");
      reason = signal.reason;
    },
    options,
  );
  assert(reason instanceof UnavailableError);
});

test("a handler that never waits does not starve the heartbeats", async () => {
  const heartbeat = [done];
  const { client, options } = cluster({ join: [joined("m1", 400)], fetch: [batch(1, 1, 2)], heartbeat });
  const pending: number[] = [];
  await client.consume(
    "g",
    ({ version }) => {
      pending.push(heartbeat.length);
      if (version === 1) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 210);
    },
    options,
  );
  assert.equal(pending[1], 0);
});

test("a worker outlasts an outage, repeats its ack, and replaces a member that is gone", async () => {
  const { client, log, warnings, options } = cluster({
    join: [joined("m1"), busy, busy, busy, joined("m2")],
    fetch: [
      batch(1, 1),
      refusal(410, "member_gone"),
      ok({ batch: null, warnings: ["2 events were deleted"] }),
    ],
    ack: [reset, refusal(504, "outcome_unknown"), busy, busy, busy, done],
  });
  let calls = 0;
  await client.consume("g", () => calls++, options);
  const steps = log.filter((line, index) => line !== log[index - 1]);
  assert.deepEqual(steps, ["join", "fetch m1", "ack m1 1", "fetch m1", "join m1", "fetch m2", "leave m2"]);
  assert.deepEqual([calls, warnings.length, warnings.at(-1)], [1, 4, "2 events were deleted"]);
});

test("permanent errors end the worker, and so does an outage before it has joined", async () => {
  const bug = new Error("bug");
  const failing = cluster({ fetch: [batch(1, 1), refusal(409, "handler_failed", { definite: false })] });
  const error = await failure(
    failing.client.consume("g", () => Promise.reject(bug), failing.options),
    HandlerFailedError,
  );
  assert.equal(error.cause, bug);
  const denied = cluster({ fetch: [refusal(403, "access_denied")] });
  await failure(
    denied.client.consume("g", () => {}, denied.options),
    AccessDeniedError,
  );
  assert.equal(denied.log.at(-1), "leave m1");
  const { client } = scripted([busy]);
  await failure(
    client.consume("g", () => {}),
    UnavailableError,
  );
  await failure(
    client.consume("g", () => {}, { prefixes: ["a"] } as never),
    InvalidRequestError,
  );
  await failure(client.consume("g", {} as never), InvalidRequestError);
});

test("an acknowledgement carries the client's clock", async () => {
  let clock: string | undefined;
  const ack: Reply = (request) => {
    clock = request.headers["x-allsource-clock"];
    return done(request);
  };
  const { client, options } = cluster({ fetch: [batch(1, 1)], ack: [ack] });
  await client.consume("g", () => client.observe(5e15), options);
  assert.equal(clock, String(5e15));
});

test("a handler that is or returns a generator ends the worker, and its event is not settled", async () => {
  for (const generator of [function* () {}, async function* () {}]) {
    const { client, log, options } = cluster({ fetch: [batch(1, 1, 2, 3), batch(2, 2, 3)] });
    await failure(client.consume("g", generator, options), InvalidRequestError);
    assert.deepEqual(log, []);
    const wrapped = async ({ version }: { version: number }) => (version === 2 ? generator() : [version]);
    await failure(client.consume("g", wrapped, { ...options, poison: "park" }), InvalidRequestError);
    await failure(
      client.consumeBatches("g", () => generator(), options),
      InvalidRequestError,
    );
    assert.deepEqual(log, [
      "join park",
      "fetch m1",
      "ack m1 1 1",
      "leave m1",
      "join",
      "fetch m1",
      "leave m1",
    ]);
  }
});

test("a batch is settled only after the promises in the handler's array", async () => {
  const { client, log, options } = cluster({ fetch: [batch(1, 1, 2)] });
  await client.consumeBatches(
    "g",
    (events) =>
      events.map(async ({ version }) => {
        await new Promise((resolve) => setTimeout(resolve, 20));
        log.push(`done ${version}`);
      }),
    options,
  );
  assert.deepEqual(log.slice(1, 4), ["fetch m1", "done 1", "done 2"]);
});

test("a group takes several workers of one handler, and no other handler", async () => {
  const { client, options } = cluster({ fetch: [] });
  const worker = (seen: number[]) => client.consume("g", ({ version }) => seen.push(version), options);
  const running = [worker([]), worker([])];
  await failure(
    client.consume("g", () => {}, options),
    InvalidRequestError,
  );
  await Promise.all(running);
});

test("a group takes no other handler that is bound, or that another client runs", async () => {
  const [one, other] = [cluster({ fetch: [] }), cluster({ fetch: [] })];
  const service = { mail() {}, bill() {} };
  const running = one.client.consume("g", service.mail.bind(service), one.options);
  const refused = [one, other].map(({ client, options }) =>
    failure(client.consume("g", service.bill.bind(service), options), InvalidRequestError),
  );
  await Promise.all([running, ...refused]);
});
