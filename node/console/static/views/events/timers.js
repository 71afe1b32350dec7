/** The pending timers of the whole store, the earliest first. */
import { h } from "../../lib/dom.js";
import { count, duration, plural } from "../../lib/format.js";
import { cluster, onCluster } from "../../lib/session.js";
import { badge, card, empty, facts, loading, update } from "../../lib/ui.js";
import { PAGE_EVENTS } from "../streams/source.js";
import { followTimers, timerList } from "../streams/timers.js";

export function renderTimers(content, params, signal) {
  const [totals, body] = [h("div"), h("div", null, card(null, loading()))];
  content.append(totals, body);
  const drawTotals = () => update(totals, cluster().timers && card(null, totalsOf(cluster())));
  drawTotals();
  onCluster(drawTotals, signal);
  followTimers(body, "/v1/timers", { limit: PAGE_EVENTS }, ({ timers, complete }, now) => {
    const hint = complete ? plural(timers.length, "timer") : `The ${count(timers.length)} that are due first`;
    const nothing = complete
      ? empty("No pending timers", "An append sets a timer. It leaves this list when it fires.")
      : empty("No timers found", "The node examined only the earliest timers. A stream's page lists all of its own.");
    return card({ title: "Pending timers", hint: timers.length > 0 && hint }, timers.length ? timerList(timers, now, true) : nothing);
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
