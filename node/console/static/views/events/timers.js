/** The pending timers of the whole store, or of the `stream` in the URL, the earliest first. */
import { h } from "../../lib/dom.js";
import { count, duration, plural } from "../../lib/format.js";
import { cluster, isDatabase, onCluster } from "../../lib/session.js";
import { badge, card, empty, facts, loading, update } from "../../lib/ui.js";
import { sourceLink } from "../streams/links.js";
import { PAGE_EVENTS } from "../streams/source.js";
import { followTimers, STREAM_TIMERS, timerList } from "../streams/timers.js";

export function renderTimers(content, params, signal) {
  const stream = params.get("stream");
  const [totals, body] = [h("div"), h("div", null, card(null, loading()))];
  content.append(totals, body);
  const drawTotals = () => update(totals, !stream && cluster().timers && card(null, totalsOf(cluster())));
  drawTotals();
  onCluster(drawTotals, signal);
  const [path, query] = stream ? [STREAM_TIMERS, { id: stream }] : ["/v1/timers", { limit: PAGE_EVENTS }];
  followTimers(body, path, query, ({ timers, complete = true }, now) => {
    const title = ["Pending timers", stream && [" of ", sourceLink("stream", stream)]];
    const hint = complete ? plural(timers.length, "timer") : `The ${count(timers.length)} that are due first`;
    const nothing = complete
      ? empty("No pending timers", "An append sets a timer. It leaves this list when it fires.")
      : empty("No timers found", `The ${isDatabase() ? "server" : "node"} examined only the earliest timers. A stream's page lists all of its own.`);
    return card({ title, hint: timers.length > 0 && hint }, timers.length ? timerList(timers, now, !stream) : nothing);
  }, signal);
}

/** A node counts the timers of the partitions of which it has a replica. */
function totalsOf({ node, partitions, timers: { pending, overdue, late_ms: lateMs } }) {
  const counted = partitions.filter(({ replicas }) => replicas.includes(node)).length;
  return [
    facts([
      ["Pending", count(pending)],
      ["Overdue", overdue ? badge("warn", count(overdue)) : "0"],
      overdue > 0 && ["Longest delay", duration(lateMs)],
    ]),
    counted < partitions.length &&
      h("p", { class: "hint" }, `In the ${count(counted)} of ${plural(partitions.length, "partition")} that ${node} has.`),
  ];
}
