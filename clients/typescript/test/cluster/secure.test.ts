/**
 * The client against three nodes with TLS and users. integration/test_typescript_client.py starts them, and
 * passes their addresses and process ids, a token, and their CA in NODE_EXTRA_CA_CERTS.
 */

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { test } from "node:test";
import { rootCertificates } from "node:tls";
import {
  AccessDeniedError,
  Client,
  RejectedError,
  UnauthorizedError,
  UnavailableError,
} from "../../src/index.js";
import { nodeFetch } from "../../src/node.js";
import { EVENT, failure } from "../fake.js";

const urls = process.env.ALLSOURCE_URLS?.split(",") ?? [];
const pids = process.env.ALLSOURCE_PIDS?.split(",").map(Number) ?? [];
const options = { urls, token: process.env.ALLSOURCE_TOKEN, timeoutMs: 60_000 };

test("a token works within its grants", async () => {
  const client = new Client(options);
  await client.append("order-1", EVENT);
  await failure(client.append("other", EVENT), AccessDeniedError);
  await failure(new Client({ ...options, token: "wrong" }).append("order-1", EVENT), UnauthorizedError);
  assert.equal((await client.streamInfo("order-1")).currentVersion, 1);
});

test("a node that cannot be trusted gets nothing, and the append is rejected", async () => {
  const fetch = nodeFetch({ ca: rootCertificates.slice(0, 1) });
  const error = await failure(new Client({ ...options, fetch }).append("order-2", EVENT), UnavailableError);
  assert.match(error.message, /certificate/);
  const stranger = new Client({ ...options, foundingId: "0".repeat(32) });
  assert.equal((await failure(stranger.append("order-2", EVENT), RejectedError)).code, "wrong_cluster");
});

test("appends, a subscription and a worker continue when their node hangs", async (context) => {
  const stream = "order-3";
  const [writer, follower, worker] = [1, 2, 3].map(() => new Client({ ...options, attemptTimeoutMs: 1000 }));
  assert(writer && follower && worker);
  const [progress, stop] = [new EventEmitter(), new AbortController()];
  const working = worker.consume("receipts", ({ data }) => progress.emit(`handled ${data}`), {
    prefix: stream,
    signal: stop.signal,
    onWarning: () => {},
  });
  const subscription = follower.subscribe({ stream, idleTimeoutMs: 2000 })[Symbol.asyncIterator]();
  context.after(() => subscription.return());
  const deliver = async (data: number) => {
    const [, next] = await Promise.all([
      writer.append(stream, { type: "T", data }, { expectedVersion: data - 1 }),
      subscription.next(),
      once(progress, `handled ${data}`),
    ]);
    assert.equal(next.value?.data, data);
  };

  await deliver(1);
  const hanging = worker.url;
  const pid = pids[urls.indexOf(hanging)];
  assert(pid);
  process.kill(pid, "SIGSTOP");
  context.after(() => process.kill(pid, "SIGCONT"));
  await deliver(2);
  assert(![writer.url, worker.url].includes(hanging));
  stop.abort();
  await working;
});
