// A job of `typescript.py`. It prints its CPU seconds, and the number of events that it has handled.
import { readFileSync, writeFileSync } from "node:fs";

const [library, job, url, input, name, size] = process.argv.slice(2);
const { Client } = await import(library);
const client = new Client({ urls: [url], timeoutMs: 120_000, attemptTimeoutMs: 60_000 });
const lines = input ? readFileSync(input, "utf8").trimEnd().split("\n") : [];
const samples = job === "parse" ? [] : lines.map((line) => JSON.parse(line));
const eventOf = ({ type, data, metadata }) => ({ type, data, metadata });
const expected = Number(size);
let count = 0;

const jobs = {
  parse() {
    for (const line of lines) if (JSON.parse(line)) count++;
  },
  append() {
    const write = async () => {
      while (count < expected) {
        const sample = samples[count++];
        await client.append(name + sample.stream, eventOf(sample), { labels: sample.labels });
      }
    };
    return Promise.all(Array.from({ length: 64 }, write));
  },
  async appendList() {
    while (count < expected) {
      const events = samples.slice(count, count + 100).map(eventOf);
      await client.append(name + count, events);
      count += events.length;
    }
  },
  async readAll() {
    for await (const { stream } of client.readAll()) if (!stream.startsWith("$")) count++;
  },
  async subscribe() {
    for await (const _ of client.subscribe()) if (++count === expected) break;
  },
  consume() {
    const stop = new AbortController();
    const handle = () => void (++count === expected && stop.abort());
    return client.consume(name, handle, { prefix: ["order-", "ledger-"], signal: stop.signal });
  },
};

const before = process.cpuUsage();
await jobs[job]();
const { user, system } = process.cpuUsage(before);
writeFileSync(1, `${(user + system) / 1e6} ${count}`);
process.exit();
