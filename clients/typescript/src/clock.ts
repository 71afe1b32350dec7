/** The hybrid logical clock of a client, which makes a node date each effect later than its causes. */

/** How far a timestamp can be ahead of a leader's clock. All times here are in microseconds since 1970. */
const AHEAD_MAX = 5_000_000;
/** A partition that is dated in the future advances by a microsecond for each append. */
const CREEP = 1_000_000;

export class Clock {
  /** The highest timestamp that the client has seen. */
  seen = 0;
  /** The highest timestamp that the application has passed to `observe`, unless it was given up. */
  asked = 0;
  /** Timestamps up to this one were rejected, and are ignored while they are beyond the leader's limit. */
  #ignored = 0;
  /** That limit, minus the monotonic clock. */
  #limitBase = 0;

  advance(timestamp: number): void {
    const counts = timestamp > this.#ignored || timestamp <= this.#limitBase + performance.now() * 1000;
    if (counts && timestamp > this.seen) this.seen = timestamp;
  }

  /** Advances to an RFC 3339 time in UTC. */
  observe(time: string): void {
    this.advance(microseconds(time));
  }

  /** Advances to a timestamp after which the application wants its appends ordered. */
  ask(time: string | number): void {
    const timestamp = typeof time === "number" ? time : microseconds(time);
    this.advance(timestamp);
    if (timestamp > this.asked && timestamp <= this.seen) this.asked = timestamp;
  }

  /**
   * Gives up a timestamp that a leader found too far ahead, and continues from the leader's time. If the
   * store holds such timestamps, the next read would bring them back, so they are ignored for now.
   */
  giveUp(rejected: number, leaderTime: number): void {
    this.#ignored = Math.max(this.#ignored, rejected + CREEP);
    this.#limitBase = leaderTime + AHEAD_MAX - performance.now() * 1000;
    if (!isTooFarAhead(this.seen, leaderTime) || this.seen > this.#ignored) return;
    if (isTooFarAhead(this.asked, leaderTime)) this.asked = 0;
    this.seen = Math.max(leaderTime, this.asked);
  }
}

export function isTooFarAhead(timestamp: number, leaderTime: number): boolean {
  return timestamp > leaderTime + AHEAD_MAX;
}

export function microseconds(time: string): number {
  const fraction = time.slice("2026-01-31T12:00:00.".length, -1).padEnd(6, "0");
  return Date.parse(`${time.slice(0, 19)}Z`) * 1000 + Number(fraction);
}
