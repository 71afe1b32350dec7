/** `allsource/testing`: a node for a test, which the Python package runs in memory. */

import { spawn } from "node:child_process";
import { createInterface } from "node:readline";
import { invalid } from "../errors.js";
import { rejectUnknown } from "../events.js";
import { checkOptions } from "../options.js";
import { within } from "../waiting.js";

export interface TestNodeOptions {
  /** A Python that has the package `allsource`. The default is `$ALLSOURCE_PYTHON`, or else `python3`. */
  python?: string | undefined;
  /** The time for the start, and for each `advance`. The default is 60000. */
  timeoutMs?: number | undefined;
}

export interface TestNode {
  /** The `urls` of a client. */
  url: string;
  /** Moves the node's clock forward, and returns when the timers that are due by then have fired. */
  advance(ms: number): Promise<void>;
  /** Ends the node, and discards its events. */
  stop(): Promise<void>;
}

/** Starts an empty node on a free loopback port. It ends at `stop`, or with this process. */
export async function startTestNode(options: TestNodeOptions = {}): Promise<TestNode> {
  const {
    python = process.env.ALLSOURCE_PYTHON || "python3",
    timeoutMs = 60_000,
    ...others
  } = checkOptions("startTestNode", options);
  rejectUnknown("the test node's options", others);
  const child = spawn(python, ["-m", "allsource.testing.serve"]);
  let errors = "";
  child.on("error", (error) => (errors += error.message));
  child.stderr.setEncoding("utf8").on("data", (text) => (errors = (errors + text).slice(-2000)));
  child.stdin.on("error", () => {}); // the missing response reports it
  const closed = new Promise((resolve) => child.on("close", resolve));
  const lines = createInterface(child.stdout)[Symbol.asyncIterator]();

  async function stop(): Promise<void> {
    child.stdin.end(); // `python` may be a script that the node outlives
    child.kill("SIGKILL");
    await closed;
  }

  async function response(problem: string): Promise<string> {
    const line = await within(timeoutMs, undefined, Promise.race([lines.next(), closed.then(() => {})]));
    if (line && !line.done) return line.value;
    await stop();
    throw new Error(`${problem}: ${errors.trim() || `no response within ${timeoutMs} ms`}`);
  }

  async function advance(ms: number): Promise<void> {
    if (!Number.isFinite(ms) || ms < 0) throw invalid(`advance takes milliseconds from 0, not ${ms}`);
    child.stdin.write(`${ms}\n`);
    await response("the test node has ended");
  }

  const url = await response(
    `${python} did not start a node; set ALLSOURCE_PYTHON to a Python that has allsource`,
  );
  return { url, advance, stop };
}
