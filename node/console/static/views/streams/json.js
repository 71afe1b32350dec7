/**
 * JSON as text. `JSON.parse` rounds big integers, turns `1.0` into `1`, drops duplicate keys and reorders
 * numeric ones, so the data and metadata of events never pass through it. Nothing here recurses.
 */

/** The most levels that are indented. Deeper levels stay on their line. */
const INDENTED_LEVELS = 32;

/**
 * Parses a response with events. Each `data` and `metadata` becomes a string with its JSON text.
 * @param {string} text Valid JSON.
 */
export function parseEvents(text) {
  const parts = [];
  let copied = 0;
  for (let at = text.indexOf('"'); at >= 0; at = text.indexOf('"', at)) {
    const isPayload = text.startsWith('"data":', at) || text.startsWith('"metadata":', at);
    at = stringEnd(text, at);
    if (!isPayload) continue;
    const start = at + 1;
    at = valueEnd(text, start);
    parts.push(text.slice(copied, start), JSON.stringify(text.slice(start, at)));
    copied = at;
  }
  return JSON.parse(parts.join("") + text.slice(copied));
}

/**
 * The JSON text of each member of an object, by key. Any other value has no members.
 * @param {string} text Valid JSON.
 */
export function members(text) {
  const found = new Map();
  if (!text.trimStart().startsWith("{")) return found;
  for (let at = text.indexOf('"'); at >= 0; at = text.indexOf('"', at)) {
    const keyEnd = stringEnd(text, at);
    const key = JSON.parse(text.slice(at, keyEnd));
    const start = text.indexOf(":", keyEnd) + 1;
    at = valueEnd(text, start);
    found.set(key, text.slice(start, at).trim());
  }
  return found;
}

/** The index after the string that begins at `start`. */
function stringEnd(text, start) {
  let at = start + 1;
  while (at < text.length && text[at] !== '"') at += text[at] === "\\" ? 2 : 1;
  return at + 1;
}

/** The index of the comma or brace that follows the member value that begins at `start`. */
function valueEnd(text, start) {
  let depth = 0;
  let at = start;
  while (at < text.length && (depth > 0 || (text[at] !== "," && text[at] !== "}"))) {
    if (text[at] === "{" || text[at] === "[") depth += 1;
    if (text[at] === "}" || text[at] === "]") depth -= 1;
    at = text[at] === '"' ? stringEnd(text, at) : at + 1;
  }
  return at;
}

/** The tokens of valid JSON, without the white space between them. */
function* tokens(text) {
  const next = /[{}[\],:"]|[^{}[\],:" \t\r\n]+/g;
  for (let found = next.exec(text); found; found = next.exec(text)) {
    if (found[0] === '"') next.lastIndex = stringEnd(text, found.index);
    yield text.slice(found.index, next.lastIndex);
  }
}

/**
 * Lays out valid JSON with one member per line. Only white space between tokens changes.
 * @param {string} text
 * @returns {Generator<[kind: "key"|"string"|"literal"|"layout", text: string]>}
 */
export function* formatted(text) {
  const open = [];
  const newline = (depth) => (open.length > INDENTED_LEVELS ? "" : `\n${"  ".repeat(depth)}`);
  let previous = "";
  for (const token of tokens(text)) {
    const isFirst = previous === "{" || previous === "[";
    if (token === "}" || token === "]") {
      yield ["layout", (isFirst ? "" : newline(open.length - 1)) + token];
      open.pop();
    } else if (token === "," || token === ":") {
      yield ["layout", token === "," ? `,${newline(open.length)}` : ": "];
    } else {
      if (isFirst) yield ["layout", newline(open.length)];
      if (token === "{" || token === "[") {
        open.push(token);
        yield ["layout", token];
      } else if (token[0] === '"') {
        yield [open.at(-1) === "{" && previous !== ":" ? "key" : "string", token];
      } else {
        yield ["literal", token];
      }
    }
    previous = token;
  }
}
