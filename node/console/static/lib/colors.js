/** Chooses the nodes' colours from their ids, so that they outlast a reload and a change of the members. Pure. */

const COLORS = 8;

/** Add the new ids to `colors`, a map of indexes. Only a node whose own colour a member has gets another one. */
export function assignColors(colors, ids) {
  const isFree = (color) => ids.every((id) => colors.get(id) !== color);
  for (const id of ids) if (!colors.has(id) && isFree(ownColor(id))) colors.set(id, ownColor(id));
  for (const id of ids) if (!colors.has(id)) colors.set(id, [...Array(COLORS).keys()].findLast(isFree) ?? ownColor(id));
}

/** Ids that differ in one number, such as n1 to n8, have different colours. n1 has the first. */
export function ownColor(id) {
  const numbers = id.match(/\d{1,9}/g)?.map(Number) ?? [...id].map((letter) => letter.codePointAt(0));
  return numbers.reduceRight((color, number) => (3 * color + number + COLORS - 1) % COLORS, 0);
}
