/** One banner for all failures and retries of a group, because a faulty handler fails in many partitions. */

import { h } from "../../lib/dom.js";
import { count, plural, time } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { can } from "../../lib/session.js";
import { button, notice, update } from "../../lib/ui.js";
import { errorText, streamLink } from "./parts.js";

/** It shows the first problem, and the others on request. Its elements last, so that the list stays open. */
export function failureBanner(controls) {
  const element = h("div", { class: "group-failures" });
  const [title, first, label, others] = ["strong", "div", "summary", "div"].map((tag) => h(tag));
  const more = h("details", null, label, others);
  let shown = null;

  function show({ failures, retries }) {
    const problems = problemsOf(failures, retries).map((problem) => problemOf(problem, controls));
    const kind = failures.length ? "bad" : problems.length ? "warn" : null;
    update(title, failures.length ? `The group is stuck in ${plural(failures.length, "partition")}` : "A worker is retrying");
    update(first, problems.slice(0, 1));
    update(label, `${count(problems.length - 1)} more`);
    update(others, problems.slice(1));
    more.hidden = problems.length < 2;
    if (kind !== shown) element.replaceChildren(...(kind ? [notice(kind, title, first, more)] : []));
    shown = kind;
  }
  return { element, show };
}

/** A failure and its retry are one problem. So is an error of the members' database, which all partitions have. */
function problemsOf(failures, retries) {
  const isOf = (failure, retry) => retry.partition === failure.partition
    && (failure.position === null ? retry.error === failure.error : retry.position === failure.position);
  const isNew = (retry, at) => retry.stream !== null || retries.findIndex((other) => other.error === retry.error) === at;
  return [
    ...failures.map((failure) => ({ failure, retry: retries.find((retry) => isOf(failure, retry)) })),
    ...retries.filter(isNew).filter((retry) => !failures.some((failure) => isOf(failure, retry))).map((retry) => ({ retry })),
  ];
}

function problemOf({ failure, retry }, controls) {
  const { partition, position, stream, version, events, error } = retry ?? failure;
  const isOverdue = failure?.position === null;
  return h("div", { class: "group-failure" },
    h("p", null,
      retry ? `Since ${time(retry.since)}` : `At ${time(failure.time)}`,
      (failure || stream !== null) && ` in partition ${partition}`,
      position !== null && [", at ", events > 1 && `a batch of ${plural(events, "event")} from `, eventLink(partition, position)],
      stream !== null && [" (", streamLink(stream, version), ")"],
      retry && !isOverdue && `, with ${plural(retry.attempt, "attempt")} so far`,
      "."),
    errorText(error),
    failure?.position != null && controls.isAllowed && button("Skip this event…", () => controls.skip(partition, position)));
}

/** A failure has no version, so only a user who may read the whole partition gets a link to its event. */
function eventLink(partition, position) {
  const label = `position ${count(position)}`;
  return can("read", "*") ? h("a", { href: href("/partition", { id: partition, from: position, open: position }) }, label) : label;
}
