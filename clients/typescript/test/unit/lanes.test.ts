import assert from "node:assert/strict";
import { test } from "node:test";
import { handleInLanes } from "../../src/lanes.js";

test("streams stay in order, and the reported prefix is handled, whatever fails or stops", async () => {
  for (let seed = 1; seed <= 500; seed++) {
    let state = seed;
    const below = (end: number) => {
      state = (state * 48271) % 2147483647;
      return state % end;
    };
    const streams = Array.from({ length: 40 }, () => `s${below(1 + (seed % 7))}`);
    const [concurrency, stopAt] = [1 + below(5), below(60)];
    const [running, done, failed] = [new Set<number>(), new Set<number>(), new Set<number>()];
    const { count, failure } = await handleInLanes(
      streams,
      concurrency,
      () => done.size >= stopAt,
      async (index) => {
        const isNext = streams
          .slice(0, index)
          .every((stream, at) => stream !== streams[index] || done.has(at));
        assert(isNext && !done.has(index) && running.add(index).size <= concurrency);
        for (let ticks = below(30); ticks > 0; ticks--) await null;
        running.delete(index);
        (below(40) ? done : failed).add(index);
        if (failed.has(index)) throw index;
      },
    );
    const message = `seed ${seed}`;
    assert(done.size - count <= 2 * concurrency, message);
    assert(running.size === 0 && streams.slice(0, count).every((_, index) => done.has(index)), message);
    if (failure) assert.deepEqual([failure.error, count], [count, Math.min(...failed)], message);
    else assert(failed.size === 0 && done.size === count && count >= Math.min(stopAt, 40), message);
  }
});

test("other streams overtake a busy one, but by so little that a stop stays quick", async () => {
  async function startedAtOnce(streams: string) {
    const started: number[] = [];
    const run = handleInLanes(
      [...streams],
      9,
      () => false,
      async (index) => void started.push(index),
    );
    const first = [...started];
    await run;
    return first;
  }
  assert.deepEqual(await startedAtOnce("aabbc"), [0, 2, 4]);
  assert.deepEqual(await startedAtOnce(`${"a".repeat(50)}b`), [0]);
});

test("a slow event that fails is overtaken by at most twice the concurrency", async () => {
  let handled = 0;
  await handleInLanes(
    [..."abcdefghijklmnop"],
    3,
    () => false,
    async (index) => {
      if (index > 0) return void handled++;
      await new Promise(setImmediate);
      throw new Error("no");
    },
  );
  assert.equal(handled, 6);
});
