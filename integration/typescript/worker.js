// A worker of the group "g", which appends a line to `journal` for each event. SIGTERM stops it.
// With `dieAfter`, it prints its next event and gets SIGKILL before it has handled that one.

import { appendFileSync, writeSync } from "node:fs";
import { Client } from "allsource";

const { urls, name, journal, dieAfter, timeoutMs } = JSON.parse(process.argv[2]);
const stop = new AbortController();
process.on("SIGTERM", () => stop.abort());

let handled = 0;
await new Client({ urls, timeoutMs }).consume(
  "g",
  ({ stream, version, data }, { generation }) => {
    if (handled++ === dieAfter) {
      writeSync(1, JSON.stringify([stream, version, data]));
      process.kill(process.pid, "SIGKILL");
    }
    appendFileSync(journal, `${JSON.stringify([name, generation, stream, version, data])}\n`);
  },
  { prefix: "order-", signal: stop.signal },
);
