// The TypeScript side of typescript.py. It reads one job from each line, and prints its measurements.

import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { Client } from "allsource";
import { nodeFetch } from "allsource/node";

const [transport, ...urls] = process.argv.slice(2);
const client = new Client({ urls, timeoutMs: 60_000, fetch: transport === "nodeFetch" ? nodeFetch() : undefined });
const bodies = JSON.parse(readFileSync("bodies.json", "utf8"));
let sent = 0;
let ended;

function nextEvent() {
  const [type, data] = bodies[sent++ % bodies.length];
  return { type, data };
}

const workloads = {
  async append({ name, writers, batch, seconds }) {
    const end = performance.now() + 1000 * seconds;
    let count = 0;
    const write = async (stream) => {
      while (count === 0 || performance.now() < end) {
        await client.append(stream, Array.from({ length: batch }, nextEvent));
        count += batch;
      }
    };
    await Promise.all(Array.from({ length: writers }, (_, number) => write(`${name}-${number}`)));
    return count;
  },

  async read({ streams }) {
    let count = 0;
    for (let number = 0; number < streams; number++) {
      for await (const event of client.readStream(`stored-${number}`)) if (event.data) count++;
    }
    return count;
  },

  async subscribe({ events }) {
    let count = 0;
    for await (const event of client.subscribe({ prefix: "stored-" })) {
      if (event.data && ++count === events) break;
    }
    return count;
  },

  async consume({ name, batch, events }) {
    const stop = new AbortController();
    let count = 0;
    const handle = (delivered) => {
      for (const event of delivered) if (event.data) count++;
      ended = performance.now();
      if (count >= events) stop.abort();
    };
    await client.consumeBatches(name, handle, { prefix: "stored-", batch, signal: stop.signal });
    return count;
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const job = JSON.parse(line);
  const [begun, cpu] = [performance.now(), process.cpuUsage()];
  ended = undefined;
  const count = await workloads[job.kind](job);
  const { user, system } = process.cpuUsage(cpu);
  console.log(JSON.stringify([count, ((ended ?? performance.now()) - begun) / 1000, (user + system) / 1e6]));
}
