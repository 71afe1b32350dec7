/** Workers against a running cluster, whose addresses are in ALLSOURCE_URLS. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, EventsDeletedError, HandlerFailedError, newEventId, Park } from "../../src/index.js";
import { failure } from "../fake.js";

const client = new Client({ urls: process.env.ALLSOURCE_URLS?.split(",") ?? [], timeoutMs: 60_000 });

/** A stream with these values, and the options of a worker for a group of the same name. */
async function prepare(...values: unknown[]) {
  const name = newEventId();
  await client.append(
    name,
    values.map((data) => ({ type: "T", data })),
  );
  const stop = new AbortController();
  const warnings: string[] = [];
  const options = {
    prefix: name,
    signal: stop.signal,
    backoffMs: 1,
    onWarning: (text: string) => warnings.push(text),
  };
  return { name, stop, warnings, options };
}

describe("groups", { concurrency: true }, () => {
  test("a worker retries and parks single events, and its successor continues after it", async () => {
    const { name, stop, options } = await prepare(2n ** 64n, "flaky", "bad");
    const seen: unknown[] = [];
    await client.consume(
      name,
      ({ data }, { attempt }) => {
        seen.push(data);
        if (data === "flaky" && attempt === 1) throw new Error("try again");
        if (data !== "bad") return;
        stop.abort();
        throw new Park("never");
      },
      options,
    );
    assert.deepEqual(seen, [2n ** 64n, "flaky", "flaky", "bad"]);
    const { events: parked } = await (await fetch(`${client.url}/v1/groups/${name}/parked`)).json();
    assert.deepEqual(
      parked.map(({ error }: { error: string }) => error),
      ["never"],
    );

    await client.append(`${name}-2`, { type: "T", data: "new" });
    const next = new AbortController();
    await client.consumeBatches(name, (events) => next.abort(events.map(({ data }) => data)), {
      ...options,
      signal: next.signal,
    });
    assert.deepEqual(next.signal.reason, ["new"]);
  });

  test("an event that keeps failing stops the worker", async () => {
    const { name, options } = await prepare("bad");
    const worker = client.consume(name, () => assert.fail("bug"), { ...options, attempts: 2 });
    assert.equal((await failure(worker, HandlerFailedError)).details.stream, name);
  });

  test("heartbeats keep a batch for longer than the lease", async () => {
    const { name, stop, warnings, options } = await prepare("slow");
    await client.consume(
      name,
      async (_, { signal }) => {
        await sleep(4000, undefined, { signal });
        stop.abort();
      },
      { ...options, leaseMs: 3000, ordered: true },
    );
    assert.deepEqual(warnings, []);
  });

  test("deleted events are a warning or an error", async () => {
    const { name, stop, warnings, options } = await prepare(1, 2);
    await client.truncate(name, 2);
    await failure(
      client.consume(`${name}-strict`, () => {}, { ...options, onDeleted: "raise" }),
      EventsDeletedError,
    );
    const onWarning = (text: string) => stop.abort(warnings.push(text));
    await client.consume(name, () => {}, { ...options, onWarning });
    assert.match(warnings.join(), /deleted/);
  });
});
