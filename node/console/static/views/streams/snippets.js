/**
 * The console's requests as curl commands for a POSIX shell, and as Python programs. Both take the credential
 * from the environment variable `ALLSOURCE_SECRET`, so a snippet is safe to share. On one database, Python
 * connects to the URL in `ALLSOURCE_NODE` instead.
 */
import { baseUrl } from "../../lib/api.js";
import { cluster, hasToken, isDatabase } from "../../lib/session.js";

const shell = (text) => `'${text.replaceAll("'", "'\\''")}'`;
/** Every JSON string that `JSON.stringify` writes is also a Python literal with the same value. */
const python = (text) => JSON.stringify(text);
const time = (text) => `datetime.fromisoformat(${python(text)})`;

/**
 * A GET request, or a POST request if there is a JSON body.
 * @param {{path: string, query: object, body?: string}} request
 */
export function curl({ path, query, body }) {
  const pairs = Object.entries(query).flatMap(([key, values]) =>
    [values].flat().map((value) => `${key}=${encodeURIComponent(value)}`),
  );
  const url = `${baseUrl()}${path}${pairs.length ? "?" : ""}${pairs.join("&")}`;
  const words = [`curl -sS --globoff${path === "/v1/subscribe" ? " --no-buffer" : ""} ${shell(url)}`];
  if (hasToken()) words.push('-H "authorization: Bearer $ALLSOURCE_SECRET"');
  if (body === undefined) return words.join(" \\\n  ");
  // A pipe has no size limit, unlike an argument.
  words.push("-H 'content-type: application/json' --data-binary @-");
  return `printf '%s' ${shell(body)} |\n  ${words.join(" \\\n  ")}`;
}

/**
 * @param {import("./source.js").Source} source
 * @param {import("./source.js").Read} read
 */
export function pythonRead(source, { from, backward, limit, types = [], since, until }) {
  const call = `read_${source.kind}(${list([
    source.kind === "partition" ? Number(source.id).toString() : python(source.id),
    from && `from_${source.unit}=${from}`,
    `limit=${limit}`,
    backward && "backward=True",
    source.kind === "partition" && source.readable && `prefix=${python(source.readable)}`,
    types.length && `types=[${list(types.map(python))}]`,
    since && `since=${time(since)}`,
    until && `until=${time(until)}`,
  ])})`;
  const lines = [`page = client.${call}`, "for event in page.events:", `    ${PRINT_EVENT}`];
  return program(lines, { imports: since || until ? ["from datetime import datetime"] : [] });
}

/** @param {{type: string[], stream?: string, tag?: string, partition?: string, prefix?: string}} selection */
export function pythonSubscribe({ type: types, ...names }) {
  const selected = Object.entries(names).map(([key, id]) => `${key}=${key === "partition" ? Number(id) : python(id)}`);
  const call = list([...selected, types.length && `types=[${list(types.map(python))}]`, 'start="end"']);
  return program([`with client.subscribe(${call}) as events:`, "    for event in events:", `        ${PRINT_EVENT}`]);
}

/** A search by label. It prints all matches, oldest first. */
export function pythonFind(labels, { types, since, until }) {
  const call = list([
    `labels=[${list(labels.map(python))}]`,
    types.length && `types=[${list(types.map(python))}]`,
    since && `since=${time(since)}`,
    until && `until=${time(until)}`,
  ]);
  const lines = [`for event in client.find(${call}):`, `    ${PRINT_EVENT}`];
  return program(lines, { imports: since || until ? ["from datetime import datetime"] : [] });
}

/** @param {import("./append.js").Draft} draft */
export function pythonAppend({ stream, type, data, isBinary, metadata, labels, id, expected }) {
  const fields = [
    python(type),
    isBinary ? `data=b64decode(${python(data)})` : `data=${python(data)}.encode()`,
    isBinary && "encoding=BINARY",
    metadata && `metadata=${python(metadata)}.encode()`,
    `id=UUID(${python(id)}).bytes`,
  ];
  const lines = [
    "event = NewEvent(",
    ...fields.filter(Boolean).map((field) => `    ${field},`),
    ")",
    `print(client.append(${list([python(stream), "event", JSON.stringify(expected), labels.length && `labels=[${list(labels.map(python))}]`])}))`,
  ];
  return program(lines, {
    imports: [...(isBinary ? ["from base64 import b64decode"] : []), "from uuid import UUID"],
    names: isBinary ? ["BINARY", "NewEvent"] : ["NewEvent"],
  });
}

const PRINT_EVENT = "print(event.stream, event.version, event.type, event.data, flush=True)";
const list = (items) => items.filter(Boolean).join(", ");

/** A program that runs `lines` with a `client`. `names` are further imports from `allsource`. */
export function program(lines, { imports = [], names = [] } = {}) {
  const { nodes, tls_mode: tlsMode } = cluster();
  const usesTls = tlsMode === "prefer" || tlsMode === "require";
  const addresses = nodes.map(({ address }) => address.replace(/^(0\.0\.0\.0|\[::\])(?=:)/, location.hostname));
  const options = [
    "addresses",
    'secret=os.environ["ALLSOURCE_SECRET"]',
    usesTls && 'tls=tls_context(os.environ["ALLSOURCE_CA"])',
  ];
  return [
    "import os",
    ...imports,
    "",
    `from allsource import ${list([...["BlockingClient", ...names].sort(), usesTls && "tls_context"])}`,
    "",
    ...(isDatabase()
      ? ['with BlockingClient(os.environ["ALLSOURCE_NODE"]) as client:']
      : [`addresses = [${list(addresses.map(python))}]`, `with BlockingClient(${list(options)}) as client:`]),
    ...lines.map((line) => `    ${line}`),
    "",
  ].join("\n");
}
