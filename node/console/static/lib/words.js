/** Lists as they are written in sentences. Pure. */

const RANGES_MAX = 12;

/** "n1", "n1 and n2", "n1, n2 and n3". */
export function listed(words) {
  return words.length < 2 ? words.join("") : `${words.slice(0, -1).join(", ")} and ${words.at(-1)}`;
}

/** Ascending numbers as "0–3, 7". A long list ends with an ellipsis. */
export function ranges(numbers) {
  const runs = [];
  for (const number of numbers) {
    if (runs.at(-1)?.[1] === number - 1) runs.at(-1)[1] = number;
    else runs.push([number, number]);
  }
  const texts = runs.slice(0, RANGES_MAX).map(([first, last]) => (first === last ? first : `${first}–${last}`));
  return [...texts, ...(runs.length > RANGES_MAX ? ["…"] : [])].join(", ");
}

/** The text as the start of a sentence. */
export function capitalized(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}
