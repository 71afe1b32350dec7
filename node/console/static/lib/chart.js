/**
 * A line chart over time. The legend is also the readout: it shows the newest values, or those under the
 * pointer or at the position chosen with the arrow keys.
 *
 * The lines are an SVG that stretches, and the labels are HTML, so the chart follows its width without a redraw.
 *
 * @typedef {{name: string, color: string, points: [number, number|null][]}} Series
 *   Points are [Unix time in ms, value] in time order. A null value is unknown, and leaves a gap.
 */

import { clock, percent, timeTicks, valueTicks } from "./axes.js";
import { h, name, svg } from "./dom.js";

const SIZE = 1000;
const TICK_PX = 72;
const SPAN_MIN_MS = 60_000;
/** Lines differ in more than their colour. */
const DASHES = ["none", "6 3", "2 3", "9 3 2 3"];
const KEY_STEPS = { ArrowLeft: -1, ArrowRight: 1, PageUp: -10, PageDown: 10, Home: -Infinity, End: Infinity };

/**
 * @param {object} options
 * @param {string} options.label The chart's accessible name.
 * @param {(value: number) => string} [options.format] Formats the ticks and the readout.
 * @param {number} [options.base] 1024 for bytes.
 * @param {number} [options.minStep] The smallest distance between ticks: 1 for whole things.
 * @returns {{element: HTMLElement, update: (series: Series[], range?: object) => void}} `range` may have
 *   `from` and `to` (by default, those of the points) and `marks`, times that get a vertical line.
 */
export function lineChart({ label, format = String, base = 1000, minStep = 0 }) {
  const lines = svg("svg", { viewBox: `0 0 ${SIZE} ${SIZE}`, preserveAspectRatio: "none", "aria-hidden": "true" });
  const cursor = h("div", { class: "chart-cursor" });
  const plot = h("div", { class: "chart-plot", tabindex: "0", role: "slider", "aria-label": label }, lines, cursor);
  const valueAxis = h("div", { class: "chart-values", "aria-hidden": "true" });
  const timeAxis = h("div", { class: "chart-times", "aria-hidden": "true" });
  const legend = h("div", { class: "chart-legend" });
  const element = h("div", { class: "chart" }, legend, valueAxis, plot, timeAxis);

  let shown = { series: [], times: [], from: 0, to: 1, top: 1 };
  /** The time that the user points at, or null to follow the newest values. */
  let chosen = null;

  function update(all, { from, to, marks = [] } = {}) {
    const known = [...new Set(all.flatMap((one) => one.points.map(([time]) => time)))].sort((a, b) => a - b);
    to ??= known.at(-1) ?? Date.now();
    from ??= Math.min(known[0] ?? to, to - SPAN_MIN_MS);
    const within = (time) => time >= from && time <= to;
    const series = all.map((one) => ({ ...one, points: one.points.filter(([time]) => within(time)) }));
    const max = series.flatMap((one) => one.points).reduce((most, [, value]) => Math.max(most, value ?? 0), 0);
    const ticks = valueTicks(max, { base, minStep });
    shown = { series, times: known.filter(within), from, to, top: ticks.at(-1) };

    const x = (time) => ((SIZE * (time - from)) / (to - from)).toFixed(1);
    const y = (value) => (SIZE - (SIZE * value) / shown.top).toFixed(1);
    lines.replaceChildren(
      svg("path", { class: "chart-grid", d: ticks.map((tick) => `M0 ${y(tick)}H${SIZE}`).join("") }),
      svg("path", { class: "chart-mark", d: marks.filter(within).map((time) => `M${x(time)} 0V${SIZE}`).join("") }),
      ...series.flatMap((one, index) => drawn(one, index, series.length === 1, x, y)),
    );
    // The first child gives the axis the width of its longest label.
    const longest = ticks.map((tick) => format(tick)).reduce((a, b) => (b.length > a.length ? b : a));
    valueAxis.replaceChildren(
      h("i", {}, longest),
      ...ticks.map((tick) => h("span", { style: { bottom: percent(tick, 0, shown.top) } }, format(tick))),
    );
    timeAxis.replaceChildren(
      ...timeTicks(from, to, Math.max(2.5, plot.clientWidth / TICK_PX))
        .filter((tick) => (to - tick.time) / (to - from) > 0.1) // a later label would stick out
        .map((tick) => h("span", { style: { left: percent(tick.time, from, to) } }, tick.label)),
    );
    read();
  }

  /** The index in `shown.times` of the values that the legend shows. */
  function position() {
    if (chosen === null) return shown.times.length - 1;
    const distances = shown.times.map((time) => Math.abs(time - chosen));
    return distances.indexOf(Math.min(...distances));
  }

  function read() {
    const { series, times, from, to, top } = shown;
    const time = times[position()];
    const values = series.map((one) => one.points.find((point) => point[0] === time)?.[1] ?? null);
    const texts = values.map((value) => (value === null ? "no data" : format(value)));
    const isChosen = chosen !== null && time !== undefined;
    legend.replaceChildren(
      ...series.map((one, index) =>
        h("span", {}, sample(one, index), name(one.name), h(values[index] === null ? "em" : "b", {}, texts[index])),
      ),
      h("time", {}, isChosen ? clock(time) : ""),
    );
    cursor.hidden = !isChosen;
    if (isChosen) {
      cursor.style.left = percent(time, from, to);
      const dot = (one, value) => h("i", { style: { bottom: percent(value, 0, top), background: one.color } });
      cursor.replaceChildren(...series.flatMap((one, index) => (values[index] === null ? [] : dot(one, values[index]))));
    }
    const spoken = series.map((one, index) => `${one.name} ${texts[index]}`).join(", ");
    plot.setAttribute("aria-valuemin", times[0] ?? to);
    plot.setAttribute("aria-valuemax", times.at(-1) ?? to);
    plot.setAttribute("aria-valuenow", time ?? to);
    plot.setAttribute("aria-valuetext", time === undefined ? "no data" : `${clock(time)}: ${spoken}`);
  }

  function choose(time) {
    chosen = time;
    read();
  }

  function point(event) {
    const box = plot.getBoundingClientRect();
    choose(shown.from + ((event.clientX - box.left) / box.width) * (shown.to - shown.from));
  }

  plot.addEventListener("pointermove", point);
  plot.addEventListener("pointerdown", point);
  plot.addEventListener("pointerleave", (event) => event.pointerType === "touch" || choose(null));
  // A screen reader would announce every new value if the readout kept following while the chart has focus.
  plot.addEventListener("focus", () => choose(chosen ?? shown.times.at(-1) ?? null));
  plot.addEventListener("blur", () => choose(null));
  plot.addEventListener("keydown", (event) => {
    if (!(event.key in KEY_STEPS) || event.altKey || event.metaKey) return;
    event.preventDefault();
    const index = Math.max(0, Math.min(shown.times.length - 1, position() + KEY_STEPS[event.key]));
    choose(shown.times[index] ?? null);
  });

  update([]);
  return { element, update };
}

/** The line of a series and, if it is the only one, the area below it. */
function drawn(series, index, isFilled, x, y) {
  const runs = [[]];
  for (const [time, value] of series.points) {
    if (value === null) runs.push([]);
    else runs.at(-1).push([x(time), y(value)]);
  }
  const known = runs.filter((run) => run.length > 0);
  // "h0" makes a single point between two gaps visible, as a round cap.
  const line = known.map((run) => `M${run.join("L")}h0`).join("");
  const area = known.map((run) => `M${run[0][0]},${SIZE}L${run.join("L")}V${SIZE}z`).join("");
  return [
    ...(isFilled ? [svg("path", { class: "chart-area", d: area, style: { fill: series.color } })] : []),
    stroke(line, series, index),
  ];
}

function sample(series, index) {
  return svg("svg", { viewBox: "0 0 18 4", "aria-hidden": "true" }, stroke("M1 2H17", series, index));
}

function stroke(d, series, index) {
  const dashes = DASHES[index % DASHES.length];
  return svg("path", { class: "chart-line", d, "stroke-dasharray": dashes, style: { stroke: series.color } });
}
