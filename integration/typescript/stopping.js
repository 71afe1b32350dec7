// Stops a worker at the first of three events, and prints the versions that it and its successor handle.

import { Client } from "allsource";

const { urls, timeoutMs } = JSON.parse(process.argv[2]);
const client = new Client({ urls, timeoutMs });
const event = { type: "T", data: null };
const handled = [];
for (const [events, last] of [[[event, event, event], 1], [[event], 4]]) {
  await client.append("order-1", events);
  const stop = new AbortController();
  const handle = ({ version }) => handled.push(version) && version === last && stop.abort();
  await client.consume("g", handle, { signal: stop.signal, leaseMs: timeoutMs });
}
console.log(JSON.stringify(handled));
