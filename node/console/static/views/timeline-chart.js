/**
 * Draws the failover timeline: the nodes' states, the elections, the times without writes, and the leader of
 * each partition. A time without writes is never narrower than `OUTAGE_PX`, and has its length as a label.
 */

import { clock, timeTicks } from "../lib/axes.js";
import { h, svg } from "../lib/dom.js";
import { duration } from "../lib/format.js";
import { spans } from "../lib/history.js";
import { pauseText } from "../lib/incidents.js";
import { nodeColor } from "../lib/session.js";

const OUTAGE_PX = 3;
const DRAG_PX = 6;
const WIDE_PX = 600;
/** An estimate of the width of a character, which saves measuring each label. */
const CHARACTER_PX = 6.6;
const DECISION_ARROWS = { reassignment: "M-3 0H3M0-3 3 0 0 3", readmission: "M3 0H-3M0-3-3 0 0 3" };
const AXIS_PX = 24;
const LANE_PX = 22;
const GAP_PX = 10;
/** The rows of the partitions share this height, or up to twice as much if that lets them keep their labels. */
const PARTITIONS_PX = 420;
const [ROW_PX_MIN, ROW_PX_MAX, LABELLED_ROW_PX] = [3, 22, 12];

/**
 * @param {function({from: number, to: number})} onZoom Called when the user has dragged across a range.
 * @returns {{element: HTMLElement, update: function(object)}} `update` takes `history`, `incidents`, `from`,
 *   `to`, and `groups`: lists of partitions, in the order of their rows.
 */
export function timelineChart(onZoom, signal) {
  const picture = svg("svg", { role: "img", "aria-label": "The leader of each partition over time" });
  const selection = h("div", { class: "timeline-selection", hidden: true });
  const tooltip = h("div", { class: "timeline-tooltip", hidden: true });
  const element = h("div", { class: "timeline" }, picture, selection, tooltip);
  let [data, layout, dragStart] = [null, null, null];

  function draw() {
    if (!data || !element.clientWidth) return;
    layout = layoutOf(data, element.clientWidth);
    picture.setAttribute("height", layout.height);
    picture.replaceChildren(hatching(), axis(layout), nodeRows(layout), partitionRows(layout), marks(data, layout));
  }

  const observer = new ResizeObserver(() => {
    if (element.clientWidth !== layout?.width) requestAnimationFrame(draw);
  });
  observer.observe(element);
  signal.addEventListener("abort", () => observer.disconnect());

  const position = (event) => {
    const box = element.getBoundingClientRect();
    return [Math.max(layout.left, Math.min(layout.width, event.clientX - box.left)), event.clientY - box.top];
  };
  const reset = () => {
    dragStart = null;
    selection.hidden = tooltip.hidden = true;
  };
  picture.addEventListener("pointerdown", (event) => {
    if (!layout || event.button !== 0) return;
    [dragStart] = position(event);
    picture.setPointerCapture(event.pointerId);
  });
  picture.addEventListener("pointermove", (event) => {
    if (!layout) return;
    const [x, y] = position(event);
    const text = dragStart === null ? describe(layout, x, y) : duration(Math.abs(layout.timeAt(x) - layout.timeAt(dragStart)));
    tooltip.hidden = !text;
    tooltip.textContent = text;
    tooltip.style.left = `${Math.max(0, Math.min(x + 12, layout.width - tooltip.offsetWidth))}px`;
    tooltip.style.top = `${y + 16}px`;
    selection.hidden = dragStart === null;
    Object.assign(selection.style, { left: `${Math.min(x, dragStart)}px`, width: `${Math.abs(x - dragStart)}px` });
  });
  picture.addEventListener("pointerup", (event) => {
    if (dragStart === null) return;
    const [left, right] = [dragStart, position(event)[0]].sort((a, b) => a - b);
    reset();
    if (right - left >= DRAG_PX) onZoom({ from: Math.floor(layout.timeAt(left)), to: Math.ceil(layout.timeAt(right)) });
  });
  picture.addEventListener("pointerleave", reset);
  picture.addEventListener("pointercancel", reset);

  return {
    element,
    update(newest) {
      data = newest;
      draw();
    },
  };
}

/** Where everything goes, in pixels. Each row has the spans that are in the range. */
function layoutOf({ history, groups, from, to }, width) {
  const longestId = Math.max(...[...history.nodes.keys()].map((id) => id.length));
  const left = Math.min(width / 3, 14 + CHARACTER_PX * Math.max("No writes".length, longestId));
  const visible = (track) => spans(track, history.now).filter((span) => span.end >= from && span.start <= to);
  let y = AXIS_PX;
  const row = (height, fields) => ({ top: (y += height) - height, height, ...fields });

  const nodes = [...history.nodes].map(([id, track]) =>
    row(LANE_PX, { id, spans: visible(track).filter((span) => span.value !== "removed") }));
  y += GAP_PX / 2;
  const [elections, outages] = [row(LANE_PX), row(LANE_PX + 4)];
  const share = Math.floor(PARTITIONS_PX / history.leaders.length);
  const rowHeight = Math.min(ROW_PX_MAX, Math.max(share, Math.min(2 * share, LABELLED_ROW_PX), ROW_PX_MIN));
  const partitions = groups.flatMap((group) => {
    y += GAP_PX / 2;
    return group.map((id) => row(rowHeight, { id, spans: visible(history.leaders[id]) }));
  });
  const scale = (width - left) / (to - from);
  return {
    from, to, width, left, nodes, elections, outages, partitions,
    height: y + 2,
    x: (time) => Math.max(left, Math.min(width, left + (time - from) * scale)),
    timeAt: (x) => from + (x - left) / scale,
  };
}

function hatching() {
  return svg("pattern", { id: "timeline-hatch", width: 6, height: 6, patternUnits: "userSpaceOnUse", patternTransform: "rotate(45)" },
    svg("rect", { width: 6, height: 6 }), svg("path", { d: "M3 0V6" }));
}

function axis({ from, to, width, left, height, x }) {
  const ticks = timeTicks(from, to, Math.max(2, (width - left) / 110));
  const fits = ({ time, label }) => x(time) + (label.length * CHARACTER_PX) / 2 <= width;
  return svg("g", null,
    svg("path", { class: "grid", d: ticks.map(({ time }) => `M${Math.round(x(time)) + 0.5} ${AXIS_PX - 5}V${height}`).join("") }),
    ticks.filter(fits).map(({ time, label }) => svg("text", { class: "tick", x: x(time), y: 9 }, label)));
}

function nodeRows(layout) {
  return svg("g", null, layout.nodes.map((row) =>
    svg("g", { "data-node": row.id },
      rowLabel(layout, row, row.id, "strong"),
      row.spans.map((span) => {
        const label = span.value === "up" ? "up" : `${span.value} for ${duration(span.end - span.start)}`;
        return bar(layout, row, span, { inset: 3, kind: span.value.replace(" ", "-"), color: nodeColor(row.id), labels: [label, span.value] });
      }))));
}

function partitionRows(layout) {
  return svg("g", null, layout.partitions.map((row, index) => {
    const isLabelled = row.height >= LABELLED_ROW_PX;
    const inset = row.height > ROW_PX_MIN ? 0.5 : 0;
    const led = row.spans.filter((span) => span.value !== null);
    const leaderless = row.spans.filter((span) => span.value === null);
    return svg("g", { "data-partition": row.id },
      index % Math.ceil(LABELLED_ROW_PX / row.height) === 0 && rowLabel(layout, row, row.id, "small"),
      led.map((span) =>
        bar(layout, row, span, { inset, kind: "led", color: nodeColor(span.value), labels: isLabelled ? [span.value] : [] })),
      leaderless.map((span) =>
        bar(layout, row, span, { inset, kind: "outage", labels: isLabelled ? [duration(span.end - span.start)] : [] })));
  }));
}

function rowLabel({ left }, { top, height }, text, kind) {
  return svg("text", { class: ["row-label", kind], x: left - 10, y: top + height / 2 }, text);
}

/** A span of a row, with the first of `labels` that fits. */
function bar(layout, { top, height }, span, { inset, kind, color, labels }) {
  const exact = layout.x(span.end) - layout.x(span.start);
  const width = kind === "outage" ? Math.max(OUTAGE_PX, exact) : exact;
  const x = layout.x(span.start) - (width - exact) / 2;
  const label = labels.find((text) => text.length * CHARACTER_PX + 12 < width);
  return svg("g", { class: ["bar", kind, width < 2 * OUTAGE_PX && "thin"], style: color && { "--color": color } },
    svg("rect", { x, y: top + inset, width, height: height - 2 * inset }),
    label && svg("text", { x: x + 7, y: top + height / 2 }, label));
}

/** What the incidents add: the marks of node losses and elections, and the lane of the times without writes. */
function marks({ incidents }, layout) {
  const { from, to, x, elections, outages } = layout;
  const within = (time) => time >= from && time <= to;
  const overlaps = (one) => one.end >= from && one.start <= to;
  const all = incidents.flatMap((incident) => [...incident.outages, ...incident.related]).filter(overlaps);
  const electedAt = new Set(all.filter((one) => one.after && within(one.end)).map((one) => Math.round(x(one.end))));
  const middle = elections.top + elections.height / 2;
  const losses = incidents.filter((one) => one.kind === "loss" && within(one.time));
  return svg("g", null,
    rowLabel(layout, elections, "Elections"),
    rowLabel(layout, outages, "No writes"),
    [elections, outages].map(({ top, height }) =>
      svg("path", { class: "grid", d: `M${layout.left} ${top + height / 2 + 0.5}H${layout.width}` })),
    losses.map((loss) => lossMark(layout, loss)),
    incidents.filter((one) => one.kind in DECISION_ARROWS && within(one.time)).map((one) => decisionMark(layout, one)),
    [...electedAt].map((at) => svg("path", { class: "election", d: `M${at} ${middle - 5}l5 5-5 5-5-5z` })),
    united(all).map((span) => bar(layout, outages, span, { inset: 5, kind: "outage", labels: [] })),
    pauseLabels(layout, incidents.filter((one) => one.outages.some(overlaps))));
}

function lossMark({ x, nodes, height }, { node, time }) {
  const row = nodes.find((one) => one.id === node);
  const [at, middle] = [x(time), row.top + row.height / 2];
  return svg("g", { class: "loss" },
    svg("line", { x1: at, x2: at, y1: middle, y2: height }),
    svg("circle", { cx: at, cy: middle, r: 7 }),
    svg("path", { d: `M${at - 2.5} ${middle - 2.5}l5 5m0-5-5 5` }));
}

function decisionMark({ x, nodes }, { kind, node, time }) {
  const row = nodes.find((one) => one.id === node);
  return row && svg("g", { class: "decision", transform: `translate(${x(time)} ${row.top + row.height / 2})` },
    svg("circle", { r: 7 }), svg("path", { d: DECISION_ARROWS[kind] }));
}

/** The times in which at least one of the outages lasted. */
function united(outages) {
  const found = [];
  for (const { start, end } of outages.toSorted((a, b) => a.start - b.start)) {
    if (found.length && start <= found.at(-1).end) found.at(-1).end = Math.max(found.at(-1).end, end);
    else found.push({ start, end });
  }
  return found;
}

/** Labels the incidents with their longest pauses, beside or on their bars. Losses get their place first. */
function pauseLabels({ x, left, width, outages: lane }, incidents) {
  const extent = ({ outages, related }) => {
    const start = x(outages.reduce((first, one) => Math.min(first, one.start), Infinity));
    const end = x(outages.reduce((last, one) => Math.max(last, one.end), 0));
    const adjacent = related.map((one) => x(one.end)).filter((at) => at < end + 6 * OUTAGE_PX);
    return [start - OUTAGE_PX, Math.max(end, ...adjacent) + OUTAGE_PX];
  };
  const rank = (a, b) => (b.kind === "loss") - (a.kind === "loss") || b.pause - a.pause;
  const ranked = incidents.toSorted(rank).map((incident) => ({ incident, bar: extent(incident) }));
  const taken = [];
  return ranked.map(({ incident, bar: [start, end] }, index) => {
    // A label may cover the bar of a lesser incident, but not that of a loss.
    const others = ranked.filter((one, at) => at < index || (at > index && one.incident.kind === "loss")).map((one) => one.bar);
    const isFree = ([a, b]) => a >= left && b <= width && [...taken, ...others].every(([c, d]) => b <= c || a >= d);
    const pause = pauseText(incident.pause);
    const texts = incident.kind === "loss" && width > WIDE_PX ? [`${pause} without writes`, pause] : [pause];
    for (const text of texts) {
      const size = text.length * (CHARACTER_PX + 0.3) + 16;
      const starts = [...(end - start > size + 20 ? [(start + end - size) / 2] : []), end + 2, start - 2 - size];
      const place = starts.map((at) => [at, at + size]).find(isFree);
      if (!place) continue;
      taken.push(place);
      return svg("g", { class: ["pause", incident.kind !== "loss" && "minor"] },
        svg("rect", { x: place[0], y: lane.top + 4, width: size, height: lane.height - 8, rx: 9 }),
        svg("text", { x: place[0] + size / 2, y: lane.top + lane.height / 2 }, text));
    }
    return null;
  });
}

/** The tooltip for a point. An outage wins over its neighbours, because it may be narrower than a pixel. */
function describe(layout, x, y) {
  const isHere = ({ top, height }) => y >= top && y < top + height;
  const near = (reach) => (span) => x >= layout.x(span.start) - reach && x <= layout.x(span.end) + reach;
  const [node, partition] = [layout.nodes.find(isHere), layout.partitions.find(isHere)];
  const span = partition?.spans.filter((one) => one.value === null).find(near(OUTAGE_PX)) ?? (node ?? partition)?.spans.find(near(0));
  if (!span) return "";
  const when = `for ${duration(span.end - span.start)} from ${clock(span.start, true)}`;
  if (node) return `${node.id}: ${span.value} ${when}`;
  const term = span.term ? ` in term ${span.term}` : "";
  return `Partition ${partition.id}: ${span.value === null ? "no writes" : `led by ${span.value}${term}`} ${when}`;
}
