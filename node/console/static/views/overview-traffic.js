/** Combines the samples of all nodes into the series of the overview's charts. Pure. */

/** Rates add up. Every append and every read is counted by one node. */
export function total(history, field) {
  return points(history, (nodes) => combined(nodes, field, (a, b) => a + b));
}

/** Percentiles neither add up nor average. The highest one is an upper bound of the whole cluster's. */
export function highest(history, field) {
  return points(history, (nodes) => combined(nodes, field, Math.max));
}

/** The least value of any node. */
export function lowest(history, field) {
  return points(history, (nodes) => combined(nodes, field, Math.min));
}

/** One node's values. */
export function ofNode(history, id, field) {
  return points(history, (nodes) => figuresOf(nodes, id)?.[field] ?? null);
}

/** A node's newest figures; undefined if it is not in the newest sample. */
export function latest(history, id) {
  return figuresOf(history?.samples.at(-1)?.nodes ?? {}, id);
}

function figuresOf(nodes, id) {
  return Object.hasOwn(nodes, id) ? nodes[id] : undefined;
}

function combined(nodes, field, combine) {
  const known = Object.values(nodes).map((one) => one[field]).filter((value) => value != null);
  return known.length ? known.reduce((a, b) => combine(a, b)) : null;
}

/** A point for each sample, and an unknown point where samples are missing. */
function points({ samples, interval }, valueOf) {
  return samples.flatMap(({ time_ms: time, nodes }, index) => {
    const before = samples[index - 1]?.time_ms ?? time;
    const point = [time, valueOf(nodes)];
    return time - before > 1.75 * interval ? [[before + interval, null], point] : [point];
  });
}
