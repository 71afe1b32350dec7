// Appends events one by one, and follows them. It kills the node in use with appends in flight.
// It prints what it saw as JSON.

import { Client } from "allsource";

const { urls, pid, events, killAfter, timeoutMs } = JSON.parse(process.argv[2]);
const WRITERS = 50;
const STREAMS_OF_WRITER = 4;

const report = { acknowledged: [], delivered: [], failures: { writer: [], subscriber: [] } };

// Until the kill, only the first node can be reached, so that the clients return to it after a slow answer.
async function fetchFromReachable(url, init) {
  if (report.kill || url.startsWith(`${urls[0]}/`)) return fetch(url, init);
  throw new TypeError("fetch failed");
}

function connect(role) {
  const onRetry = (_, url) => report.kill && report.failures[role].push(url);
  return new Client({ urls, timeoutMs, fetch: fetchFromReachable, onRetry });
}

const [writer, subscriber] = [connect("writer"), connect("subscriber")];

function killOnce() {
  const [acknowledged, delivered] = [report.acknowledged.length, report.delivered.length];
  if (report.kill || acknowledged < killAfter || delivered === 0) return;
  if (writer.url !== urls[0] || subscriber.url !== urls[0]) return;
  process.kill(pid, "SIGKILL");
  report.kill = { acknowledged, delivered };
}

// Half of the writers send no expected version, so only the ids can prevent a second copy.
async function write(id) {
  for (let round = 0; round < events / WRITERS; round++) {
    const stream = `order-${id}-${round % STREAMS_OF_WRITER}`;
    const number = round * WRITERS + id;
    const expectedVersion = id % 2 ? Math.floor(round / STREAMS_OF_WRITER) : "any";
    const { lastVersion } = await writer.append(stream, { type: "Placed", data: number }, { expectedVersion });
    report.acknowledged.push([stream, lastVersion, number]);
    killOnce();
  }
}

async function follow() {
  const subscription = subscriber.subscribe({ prefix: "order-" });
  const record = ({ stream, version, data }) => report.delivered.push([stream, version, data]);
  let after;
  for await (const event of subscription) {
    after = subscription.cursor;
    if (record(event) === events) break;
  }
  const rest = subscriber.subscribe({ prefix: "order-", after, follow: false });
  for await (const event of rest) record(event);
}

await Promise.all([follow(), ...Array.from({ length: WRITERS }, (_, id) => write(id))]);
console.log(JSON.stringify(report));
