/** Group state, waits, erasure by label and notices, against the cluster in ALLSOURCE_URLS. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import {
  Client,
  EventNotHandledError,
  NotFoundError,
  newEventId,
  noticeOf,
  Park,
  WaitTimeoutError,
} from "../../src/index.js";
import { collect, EVENT, failure } from "../fake.js";

const client = new Client({ urls: process.env.ALLSOURCE_URLS?.split(",") ?? [], timeoutMs: 60_000 });
const PATIENT = { waitMs: 60_000 };

describe("helpers", { concurrency: true }, () => {
  test("a wait ends when the group has handled an append, has parked it, or is too late", async () => {
    const [name, stop] = [newEventId(), new AbortController()];
    await failure(client.groupState(name), NotFoundError);
    const good = await client.append(`${name}-good`, EVENT);
    const bad = await client.append(`${name}-bad`, EVENT);
    const { promise: hasStarted, resolve: started } = Promise.withResolvers<void>();
    const options = { prefix: name, signal: stop.signal, concurrency: 2, onWarning() {} };
    const worker = client.consume(
      name,
      ({ stream }) => {
        started();
        if (stream.endsWith("bad")) throw new Park("no");
      },
      options,
    );
    try {
      await hasStarted;
      await client.waitFor(name, good, PATIENT);
      await failure(client.waitFor(name, bad, PATIENT), EventNotHandledError);
    } finally {
      stop.abort();
      await worker;
    }
    await failure(client.waitFor(name, await client.append(name, EVENT), { waitMs: 50 }), WaitTimeoutError);
    const { group, parked, lagIsExact, filter } = await client.groupState(name);
    assert.deepEqual([group, parked, typeof lagIsExact, filter?.notTypes], [name, 1, "boolean", []]);
  });

  test("an erasure by label covers events and timers, and arrives as a notice", async () => {
    const name = newEventId();
    const timers = [{ name: "t", delayMs: 3_600_000, event: EVENT }];
    await client.append(name, EVENT);
    await client.append(name, [EVENT, EVENT], { labels: [name], timers });
    const expected = { events: 2, streams: { [name]: 2 }, timers: 1, restricted: false };
    assert.deepEqual(await client.eraseByLabel(name, { dryRun: true }), expected);
    assert.equal((await client.eraseByLabel(name, { prefixes: [`${name}-other`] })).events, 0);
    assert.deepEqual(await client.eraseByLabel([name]), expected);
    assert.deepEqual(await client.timers(name), []);
    const notices = (await collect(client.subscribe({ prefix: name, notices: true, follow: false }))).map(
      noticeOf,
    );
    const { removes, ...last } = notices.at(-1) ?? assert.fail("no notice");
    assert.deepEqual(last, {
      operation: "erase",
      stream: name,
      firstVersion: 1,
      erased: [[2, 3]],
      forever: false,
    });
    assert.deepEqual([notices[0], [1, 2, 3, 4].map(removes)], [undefined, [false, true, true, false]]);
  });
});
