// A worker of the group "g", which appends a line to `journal` for each event. SIGTERM stops it.
// With `dieAfter`, it prints its next event and gets SIGKILL before it has handled that one.
// After each number of events in `pauseAfter`, its handler prints "paused" and waits for SIGUSR2.

import { once } from "node:events";
import { appendFileSync, writeSync } from "node:fs";
import { Client } from "allsource";

const { urls, name, journal, dieAfter, pauseAfter = [], timeoutMs } = JSON.parse(process.argv[2]);
const stop = new AbortController();
process.on("SIGTERM", () => stop.abort());

let handled = 0;
await new Client({ urls, timeoutMs }).consume(
  "g",
  async ({ stream, version, data }, { generation }) => {
    if (pauseAfter.includes(handled)) {
      const resumed = once(process, "SIGUSR2");
      writeSync(1, "paused\n");
      await resumed;
    }
    if (handled++ === dieAfter) {
      writeSync(1, JSON.stringify([stream, version, data]));
      process.kill(process.pid, "SIGKILL");
    }
    appendFileSync(journal, `${JSON.stringify([name, generation, stream, version, data])}\n`);
  },
  { prefix: "order-", signal: stop.signal },
);
