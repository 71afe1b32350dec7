/** The list of streams, searched by prefix as the user types. */
import { get } from "../../lib/api.js";
import { h, name } from "../../lib/dom.js";
import { count, time } from "../../lib/format.js";
import { sleep } from "../../lib/poll.js";
import { go, href } from "../../lib/router.js";
import { can, canChange, cluster } from "../../lib/session.js";
import { button, card, empty, errorBox, field, loading, page, table } from "../../lib/ui.js";
import { openAppend } from "./append.js";
import { canReadAll, granted, grantedUnder, readablePrefix, tagOf } from "./grants.js";
import { pager, sourceLink } from "./links.js";

const PAGE_STREAMS = 50;
const TYPING_MS = 150;
/** Sorts after the name of every system stream. */
const AFTER_SYSTEM_STREAMS = "$\u{10ffff}";

/** The link to the previous page, by the link to a page. The API lists streams in one direction only. */
const previousPages = new Map();

export function renderSearch(root, params, signal) {
  const readable = granted("read", "streams");
  const results = h("div", { "aria-live": "polite" }, loading());
  const follow = h("a", { class: "button" }, "Follow live");
  const input = h("input", {
    type: "search",
    value: params.get("prefix") ?? "",
    placeholder: "The beginning of a name",
    autocomplete: "off",
    autocapitalize: "off",
    spellcheck: "false",
    dir: "auto",
    oninput: () => {
      go("/streams", { prefix: input.value }, { replace: true });
      search(null, TYPING_MS);
    },
  });
  let latest = new AbortController();

  async function search(after, delayMs = 0) {
    latest.abort();
    latest = new AbortController();
    const wanted = AbortSignal.any([signal, latest.signal]);
    const prefix = input.value;
    follow.href = href("/live", { prefix: prefix || null });
    follow.hidden = readablePrefix(prefix) === null;
    if (follow.hidden && !grantedUnder(prefix).length && !readable.names.some((one) => one.startsWith(prefix))) return results.replaceChildren(notGranted(prefix));
    try {
      await sleep(delayMs, wanted);
      const streams = await listStreams(prefix, after, wanted);
      if (!wanted.aborted) results.replaceChildren(...listing(streams, prefix, after));
    } catch (error) {
      if (!wanted.aborted) results.replaceChildren(errorBox(error, () => search(after)));
    }
  }

  const onsubmit = (event) => {
    event.preventDefault();
    results.querySelector("a")?.focus();
  };
  const append = canChange("append") && button("Append event", () => openAppend(input.value), { kind: "primary" });
  const system = canReadAll("$") && h("a", { class: "button quiet", href: href("/streams", { prefix: "$" }) }, "System streams");
  root.append(page("Streams", { subtitle: "Find a stream by the beginning of its name.", actions: [system, follow, append] },
    h("div", { class: "toolbar stream-search" },
      h("form", { role: "search", onsubmit }, field("Prefix", input)),
      can("read") && opener()),
    grantedLinks(readable),
    card(null, results)));
  if (matchMedia("(pointer: fine)").matches) input.focus();
  return search(params.get("after"));
}

/** A page of streams, and one more if there is a next page. System streams need a prefix that begins with `$`. */
async function listStreams(prefix, after, signal) {
  const query = { prefix: prefix || null, limit: PAGE_STREAMS + 1 };
  const list = async (start) => (await get("/v1/streams", { ...query, after: start }, { signal })).streams;
  const streams = await list(after);
  const firstSystem = prefix ? -1 : streams.findIndex(({ stream }) => stream.startsWith("$"));
  return firstSystem < 0 ? streams : [...streams.slice(0, firstSystem), ...(await list(AFTER_SYSTEM_STREAMS))];
}

/** The forms that open a tag or a partition. */
function opener() {
  const form = (kind, label, input) => {
    const onsubmit = (event) => {
      event.preventDefault();
      go(`/${kind}`, { id: input.value.replace(/^\{(.*)\}$/s, "$1") });
    };
    return h("form", { class: "opener", onsubmit }, field(label, input), button("Open", null, { type: "submit", "aria-label": `Open ${kind}` }));
  };
  const [tags, [prefix]] = [granted("read", "tags"), granted("read", "streams").prefixes];
  const last = cluster().partitions.length - 1;
  return [
    tags.prefixes.length > 0 &&
      form("tag", "Tag", h("input", { required: true, autocapitalize: "off", dir: "auto", value: tags.prefixes[0] })),
    prefix !== undefined &&
      form("partition", "Partition", h("input", { type: "number", required: true, min: 0, max: last, placeholder: `0 to ${last}` })),
  ];
}

/** For a user who cannot read everything: a link for each granted prefix, stream and tag. */
function grantedLinks({ prefixes, names }) {
  const link = (path, params, ...label) => h("a", { class: "button", href: href(path, params) }, h("span", null, label));
  const links = [
    ...(canReadAll("") ? [] : prefixes.map((prefix) => link("/streams", { prefix }, name(prefix), "*"))),
    ...(canReadAll("") ? [] : names.map((id) => link("/stream", { id }, name(id)))),
    ...granted("read", "tags").names.map((id) => link("/tag", { id }, "Tag ", name(id))),
  ];
  return links.length > 0 && h("nav", { class: "actions granted", "aria-label": "Granted to you" }, h("span", { class: "hint" }, "Granted to you"), links);
}

function notGranted(prefix) {
  if (prefix && can("delete", prefix)) {
    return empty("Your grants do not cover a search here", h("a", { href: href("/stream", { id: prefix }) }, "Open the stream ", name(prefix)));
  }
  if (!can("read") && !can("ops")) return empty("Your grants do not allow reading", "Ask an operator for the role read.");
  return empty("Your grants do not cover a search here", can("read") ? "Choose one of the names that are granted to you." : "You can list the system streams.");
}

function listing(found, prefix, after) {
  const streams = found.slice(0, PAGE_STREAMS);
  if (!streams.length && !after) {
    if (prefix) return [empty(["No stream begins with ", name(prefix)], "The search is case-sensitive.")];
    return [empty("No streams yet", "The first append to a name creates its stream.")];
  }
  const link = (start) => href("/streams", { prefix, after: start });
  const next = found.length > PAGE_STREAMS && link(streams.at(-1).stream);
  // The browser's history entry keeps the way back across a reload.
  for (const pair of history.state?.previousPages ?? []) previousPages.set(...pair);
  if (next) previousPages.set(next, link(after));
  if (after) history.replaceState({ previousPages }, "");
  const links = { First: after && link(null), Previous: previousPages.get(link(after)), Next: next };
  const columns = [
    { label: "Stream", class: "stream-name" },
    { label: "Tag", class: "wide-only" },
    { label: "Partition", numeric: true, class: "wide-only" },
    { label: "Events", numeric: true },
    { label: "Last append", numeric: true },
  ];
  return [
    streams.length ? table(columns, streams.map(cells)) : empty("No more streams"),
    (after || next) && h("div", { class: "events-footer" }, pager(links)),
  ].filter(Boolean);
}

function cells({ stream, partition, first_version: first, current_version: last, updated_at: updated }) {
  const tag = tagOf(stream);
  return [
    sourceLink("stream", stream),
    tag && sourceLink("tag", tag),
    stream.startsWith("$") ? partition : sourceLink("partition", String(partition)),
    count(last - first + 1),
    h("time", { datetime: updated }, time(updated)),
  ];
}
