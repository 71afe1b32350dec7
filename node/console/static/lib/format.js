/** Formats numbers and times. An unknown value (null) is a dash. Times are in the browser's zone. */

const UNKNOWN = "–";
const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
const WHOLE = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const SMALL = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 2 });

/** `1,204,110`. A number below ten keeps two significant digits: `0.25`. */
export function count(value) {
  if (value == null) return UNKNOWN;
  return (Math.abs(Number(value)) < 10 ? SMALL : WHOLE).format(value);
}

/** `1.5 MiB`. */
export function bytes(value) {
  if (value == null) return UNKNOWN;
  let unit = 0;
  for (; Math.abs(value) >= 1024 && unit < BYTE_UNITS.length - 1; unit++) value /= 1024;
  return `${count(value)} ${BYTE_UNITS[unit]}`;
}

/** Milliseconds as `0.4 ms`, `1.2 s`, `3 min 20 s`, `2 h 5 min` or `3 d 4 h`. */
export function duration(ms) {
  if (ms == null) return UNKNOWN;
  if (ms < 999.5) return `${count(ms)} ms`;
  if (ms < 59_500) return `${count(ms / 1000)} s`;
  const s = Math.round(ms / 1000);
  const pair = (large, largeUnit, small, smallUnit) =>
    `${count(Math.floor(large))} ${largeUnit}` + (small >= 1 ? ` ${Math.floor(small)} ${smallUnit}` : "");
  if (s < 3600) return pair(s / 60, "min", s % 60, "s");
  if (s < 86_400) return pair(s / 3600, "h", (s % 3600) / 60, "min");
  return pair(s / 86_400, "d", (s % 86_400) / 3600, "h");
}

/**
 * `14:11:40` for today, otherwise `2026-11-24 14:11:40`.
 * @param {?(number|string|Date)} value Unix milliseconds, or an ISO time.
 * @param {{date?: boolean, ms?: boolean}} options Whether to show the date, and the milliseconds.
 */
export function time(value, { date, ms = false } = {}) {
  if (value == null) return UNKNOWN;
  const at = new Date(value);
  if (Number.isNaN(at.getTime())) return String(value);
  const [day, clock] = new Date(at - at.getTimezoneOffset() * 60_000).toISOString().split("T");
  const showsDate = date ?? at.toDateString() !== new Date().toDateString();
  return (showsDate ? `${day} ` : "") + clock.slice(0, ms ? 12 : 8);
}

/** `just now`, `40 s ago` or `3 h ago`, for a time as `time` accepts it. */
export function ago(value, now = Date.now()) {
  if (value == null) return UNKNOWN;
  const seconds = Math.floor((now - new Date(value)) / 1000);
  return seconds < 2 ? "just now" : `${duration(seconds * 1000).split(" ", 2).join(" ")} ago`;
}

/** `1 event` or `1,200 events`. */
export function plural(number, one, many = `${one}s`) {
  return `${count(number)} ${Number(number) === 1 ? one : many}`;
}
