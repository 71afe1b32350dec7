/** Round ticks for the axes of charts. Pure. */

const SECOND = 1000;
const MINUTE = 60 * SECOND;
const TIME_STEPS = [
  ...[1, 2, 5, 10, 20, 50, 100, 200, 500],
  ...[1, 2, 5, 10, 15, 30].map((seconds) => seconds * SECOND),
  ...[1, 2, 5, 10, 15, 30, 60, 120, 360].map((minutes) => minutes * MINUTE),
];

/**
 * Ticks from 0 to the first round value that is at least `max`, in at most four steps.
 * @param {number} max
 * @param {{base?: number, minStep?: number}} [options] With `base` 1024, ticks are round in KiB, MiB and so on.
 * @returns {number[]}
 */
export function valueTicks(max, { base = 1000, minStep = 0 } = {}) {
  const top = max > 0 ? max : 1;
  const unit = top < base ? 1 : base ** Math.floor(Math.log(top) / Math.log(base));
  const rough = Math.max(top / 4, minStep) / unit;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = [1, 2, 5, 10].find((factor) => factor * power >= rough) * power * unit;
  const steps = Math.max(1, Math.ceil(top / step - 1e-9));
  return Array.from({ length: steps + 1 }, (_, index) => Number((index * step).toPrecision(12)));
}

/**
 * At most `limit` round times between `from` and `to`, each with its label.
 * @returns {{time: number, label: string}[]}
 */
export function timeTicks(from, to, limit) {
  const step = TIME_STEPS.find((one) => (to - from) / one <= limit) ?? to - from;
  const ticks = [];
  for (let time = Math.ceil(from / step) * step; time <= to; time += step) {
    const label = clock(time, step < SECOND);
    ticks.push({ time, label: step < MINUTE ? label : label.slice(0, 5) });
  }
  return ticks;
}

/** The local time of day: "14:02:11", or "14:02:11.043" if `precise`. */
export function clock(ms, precise = false) {
  const date = new Date(ms);
  const padded = (number, width = 2) => String(number).padStart(width, "0");
  const text = [date.getHours(), date.getMinutes(), date.getSeconds()].map((one) => padded(one)).join(":");
  return precise ? `${text}.${padded(date.getMilliseconds(), 3)}` : text;
}

/** Where `value` lies between `from` and `to`, as a CSS percentage. */
export function percent(value, from, to) {
  return `${((100 * (value - from)) / (to - from)).toFixed(3)}%`;
}
