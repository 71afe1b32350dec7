/** The section of an open event that shows its chain of causes and its tree of effects. */
import { h, name, visible } from "../../lib/dom.js";
import { count, time } from "../../lib/format.js";
import { poll, sleep } from "../../lib/poll.js";
import { href, leaving } from "../../lib/router.js";
import { badge, errorBox, loading, update } from "../../lib/ui.js";
import { correlationOf, explain, linkOf, metadataOf } from "./cause-tree.js";
import { BATCH_MS } from "./follow.js";

const TITLE = "Causes and effects";
/** A deeper row shows its depth as a number. */
const INDENTED_LEVELS = 6;
const METADATA_CHARACTERS = 200;
/** A long chain takes many requests, so the section rests in proportion to the time that they took. */
const REST_FACTOR = 10;
const REST_MS_MAX = 20_000;
const LINK_KEYS = ["causation_id", "causation_stream", "causation_version", "correlation_id"];
const REASONS = {
  erased: "is erased.",
  deleted: "is deleted, or was never in this store.",
  hidden: "is hidden by your grants.",
  replaced: "is now another event, as after a restore or an import.",
  unplaced: "has no recorded place.",
  invalid: "has a causation_id that is not an event id.",
  cycle: "appears below, so the links form a cycle.",
  limit: "was not read, because the chain is too long for one page.",
};

/**
 * The section loads by itself, and again and again, so that it loses what is erased or deleted. It ends when `closed`
 * aborts, its row is removed, or the user leaves the view.
 */
export function causesSection(event, closed) {
  const removed = new AbortController();
  const signal = AbortSignal.any([closed, removed.signal, leaving()]);
  const content = h("div", null, loading());
  poll(async () => {
    const start = performance.now();
    try {
      update(content, drawn(event, await explain(event, signal)));
    } catch (error) {
      if (signal.aborted) return;
      if (error.name !== "ApiError") throw error;
      update(content, errorBox(error));
    }
    await sleep(Math.min(REST_MS_MAX, REST_FACTOR * (performance.now() - start)), signal);
    if (!content.isConnected) removed.abort();
  }, BATCH_MS, signal);
  return h("section", { class: "causes", "aria-label": TITLE }, h("h3", null, TITLE), content);
}

function drawn(event, { causes, effects, possible, label, hasMore, isRestricted }) {
  const hint = (...children) => h("p", { class: "hint" }, children);
  const list = (title, rows) => rows.length > 0 && [h("h4", null, title), h("ul", { "aria-label": title }, rows)];
  const tree = (rows) => rows.map(({ depth, item }) =>
    h("li", { "aria-level": depth, style: { "--depth": Math.min(depth, INDENTED_LEVELS) - 1 } },
      depth > INDENTED_LEVELS && h("span", { class: "muted" }, `level ${count(depth)}`),
      described(item),
      !item.gap && correlationOf(item) !== correlationOf(event) &&
        h("span", { class: "muted" }, "It has another correlation id. Open it for its effects.")));
  return h("div", null,
    causes.length + effects.length + possible.length === 0 ? hint("No cause is recorded, and no effect was found.") : [
      list("Causes, oldest first", causes.map((cause) => h("li", null, described(cause)))),
      list("This event", [h("li", { "aria-current": true }, described(event))]),
      list("Effects", tree(effects)),
      list("Possible effects", tree(possible)),
    ],
    possible.length > 0 && hint("A gap hides whether the possible effects descend from this event."),
    hasMore && hint("The search for effects ended at its limit. ",
      h("a", { href: href("/find", { label, since: event.timestamp }) }, "List all later events of the correlation")),
    event.erased && hint("An erased event has lost its links. Its effects are found only if it began their chain."),
    isRestricted && hint("Effects in streams that you may not read are left out."));
}

function described(item) {
  const place = item.stream && [name(item.stream), `, version ${count(item.version)}`];
  const target = href("/stream", { id: item.stream, from: item.version, open: item.version });
  if (item.gap) {
    return [
      badge("warn", "Gap"),
      h("span", null, place || (item.id ? `Event ${item.id}` : "The next event"), " ", REASONS[item.gap]),
      item.gap === "limit" && place && h("a", { href: target }, "Continue there"),
      item.id && !place && h("a", { href: href("/id", { id: item.id }) }, "Search by id"),
    ];
  }
  const metadata = otherMetadata(item);
  return [
    h("a", { href: target }, h("strong", null, name(item.type)), " ", place),
    h("time", { class: "muted", datetime: item.timestamp }, time(item.timestamp, { ms: true })),
    metadata && h("bdi", { class: "mono muted", dir: "ltr" }, metadata),
  ];
}

/** The metadata without the keys that the position of the row already shows. */
function otherMetadata(event) {
  const shown = linkOf(event)?.id ? LINK_KEYS : [];
  const text = [...metadataOf(event)].filter(([key]) => !shown.includes(key)).map((pair) => pair.join("=")).join(" ");
  return visible(text.slice(0, METADATA_CHARACTERS)) + (text.length > METADATA_CHARACTERS ? "…" : "");
}
