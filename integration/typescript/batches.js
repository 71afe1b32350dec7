// Makes concurrent appends, some of them bad, while it moves from node to node. It prints as JSON what each
// node answered to batches, and what was acknowledged.

import assert from "node:assert/strict";
import { Client, newEventId } from "allsource";
import { nodeFetch } from "allsource/node";

const { urls, timeoutMs } = JSON.parse(process.argv[2]);
const report = { batches: [], acknowledged: [] };

async function round(client, padding) {
  const name = `order-${newEventId()}`;
  const event = { id: newEventId(), type: "Placed", data: 0 };
  const first = await client.append(name, event);
  const streams = Array.from({ length: 40 }, (_, number) => `${name}/${number % 30}`);
  const [again, conflict, invalid, ...results] = await Promise.all([
    client.append(name, event),
    client.append(name, { type: "Placed", data: 1 }, { expectedVersion: 0 }).catch((error) => error),
    client.append(name, { type: "", data: 1 }).catch((error) => error),
    ...streams.map((stream, data) => client.append(stream, { type: "Placed", data, metadata: padding })),
  ]);
  assert.deepEqual(again, { ...first, duplicate: true });
  assert.deepEqual([conflict.name, conflict.details.actual], ["WrongExpectedVersionError", 1]);
  assert.equal(invalid.name, "InvalidRequestError");
  report.acknowledged.push([name, 1, 0], ...results.map((one, data) => [one.stream, one.lastVersion, data]));
}

for (const send of [fetch, nodeFetch()]) {
  let reachable;
  let statuses;
  const client = new Client({
    urls,
    timeoutMs,
    attemptTimeoutMs: timeoutMs,
    async fetch(url, init) {
      if (!url.startsWith(`${reachable}/`)) throw Object.assign(new Error("refused"), { syscall: "connect" });
      const response = await send(url, init);
      if (url.includes("/v1/append/batch")) statuses.push(response.status);
      return response;
    },
  });
  for (reachable of urls) {
    statuses = [];
    for (const padding of ["x".repeat(5000), null]) await round(client, padding);
    report.batches.push(statuses);
  }
}
console.log(JSON.stringify(report));
