/**
 * The handled events that no node has recorded. A node records only a prefix of a batch, so it delivers again
 * the events that have overtaken a failure. The worker then passes over them, and a stopped one waits for that.
 */

import type { RecordedEvent } from "./events.js";

type Place = Pick<RecordedEvent, "id" | "partition" | "position">;

interface Entry {
  partition: number;
  generation: number;
  /** The `performance.now()` until which a stopped worker goes on, in order to acknowledge the event. */
  awaitedUntil: number;
}

export class Overtakers {
  readonly #entries = new Map<string, Entry>();

  get count(): number {
    return this.#entries.size;
  }

  /** Whether a stopped worker must go on. */
  get areAwaited(): boolean {
    const now = performance.now();
    return this.#entries.values().some(({ awaitedUntil }) => awaitedUntil > now);
  }

  add(event: Place, generation: number): void {
    this.#entries.set(keyOf(event), { partition: event.partition, generation, awaitedUntil: 0 });
  }

  /** Returns whether the event is already handled. */
  pass(event: Place): boolean {
    const entry = this.#entries.get(keyOf(event));
    if (entry) entry.awaitedUntil = 0;
    return entry !== undefined;
  }

  /** Awaits those of these events that are handled. The time is limited, because their partition can move. */
  expect(events: readonly Place[], ms: number): void {
    if (this.#entries.size === 0) return;
    for (const event of events) {
      const entry = this.#entries.get(keyOf(event));
      if (entry) entry.awaitedUntil = performance.now() + ms;
    }
  }

  /** Awaits no event of this partition, or of any. */
  giveUp(partition?: number): void {
    for (const entry of this.#entries.values()) {
      if ((partition ?? entry.partition) === entry.partition) entry.awaitedUntil = 0;
    }
  }

  recorded(events: readonly Place[]): void {
    for (const event of events) this.#entries.delete(keyOf(event));
  }

  /** After a new claim, such as that of a reset, every event must be handled again. */
  forgetEarlierClaims(generations: Map<number, number>): void {
    for (const [key, { partition, generation }] of this.#entries) {
      if ((generations.get(partition) ?? generation) !== generation) this.#entries.delete(key);
    }
  }

  clear(): void {
    this.#entries.clear();
  }
}

function keyOf({ id, partition, position }: Place): string {
  return `${partition} ${position} ${id}`;
}
