/** Pause, resume, replay, discard and skip. A replay repeats work, and a discard or a skip loses it, so they ask first. */

import { send } from "../../lib/api.js";
import { h, name } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { canChange } from "../../lib/session.js";
import { button, dialog, empty, errorBox, field, toast, update } from "../../lib/ui.js";

/** The controls of the group `id`. `onChange` is called after each request. Call `setGroup` with each new state. */
export function controlsOf(id, onChange) {
  const isAllowed = canChange("consume", id);
  let group = null;

  const post = (action, body, query) => send("POST", `/v1/groups/-/${action}`, { query: { id, ...query }, body }).finally(onChange);
  const ifIdle = () => ({ paused: " when the group is resumed", stopped: " when a worker starts" })[group.status] ?? "";

  async function setPaused(isPaused) {
    const { confirmed } = await (isPaused ? post("pause", undefined, { wait: "12s" }) : post("resume"));
    if (confirmed === false) toast("The group is paused, but a worker that has not responded may still start events.", "warn");
    else toast(isPaused ? "The group is paused." : "The group is resumed.");
  }

  /** Replay the parked events of one stream, or of all. */
  function replay(stream) {
    const which = stream == null ? plural(group.parked, "parked event") : ["the parked events of ", name(stream)];
    const body = [
      h("p", null, "The handler gets ", which, ` again${ifIdle()}, in the order of each stream.`),
      h("p", null, "Whatever it did before it failed may happen twice. An event that fails again stays parked."),
    ];
    confirm("Replay parked events", body, { action: "Replay", kind: "primary" }, async () => {
      const { events } = await post("replay", { stream });
      toast(events ? `${plural(events, "event")} will be replayed${ifIdle()}.` : "Nothing is parked.");
    });
  }

  /** Give up a stream's first parked event. With its version, a repeated request discards no other. */
  function discard({ stream, version }) {
    const body = [
      h("p", null, "The group will ", h("strong", null, "never handle"), ` version ${count(version)} of `, name(stream), ". The event stays in the store."),
      h("p", null, `The handler gets the stream's other parked events again${ifIdle()}.`),
    ];
    confirm("Discard a parked event", body, { action: "Discard", kind: "danger" }, async () => {
      await post("discard", { stream, version });
      toast("The event is discarded.");
    });
  }

  /** Skip to a position. By default the dialog proposes one position of the partition with the highest lag. */
  function skip(partition, position) {
    const { partitions } = group;
    const lagging = partitions.filter((one) => one.position < one.newest || one.partition === partition);
    partition ??= lagging.reduce((most, one) => (one.lag > most.lag ? one : most)).partition;
    const select = h("select", { value: partition, onchange: () => choose() },
      lagging.map((one) => h("option", { value: one.partition }, `${one.partition} (lag ${count(one.lag)})`)));
    const input = h("input", { type: "number", required: true, step: 1, oninput: explain });
    const effect = h("p", { "aria-live": "polite" });

    function choose(last) {
      const { position: handled, newest } = partitions[select.value];
      Object.assign(input, { min: handled + 1, max: newest, value: last ?? handled + 1 });
      explain();
    }

    function explain() {
      const [first, last] = [Number(input.min), input.valueAsNumber];
      const events = first === last
        ? `the event at position ${count(last)}`
        : `the ${count(last - first + 1)} events of all streams at positions ${count(first)} to ${count(last)}`;
      update(effect, input.validity.valid
        ? ["The group will ", h("strong", null, "never handle"), ` ${events} of partition ${select.value}.`]
        : `Enter a position from ${count(first)} to ${count(Number(input.max))}.`);
    }

    choose(position);
    const body = [h("div", { class: "toolbar" }, field("Partition", select), field("Up to and including position", input)), effect];
    confirm("Skip events", body, { action: "Skip", kind: "danger" }, async () => {
      const { skipped } = await post("skip", { partition: Number(select.value), position: input.valueAsNumber });
      toast(skipped ? `Skipped ${plural(skipped, "event")}.` : "The group was already past that position.");
    });
  }

  /** Each control with its explanation. */
  function panel() {
    if (!isAllowed) return empty("Read only", ["Changing this group needs the role ", h("code", null, "consume"), " on it."]);
    return h("div", { class: "group-controls" },
      group.status === "paused"
        ? [button("Resume", () => setPaused(false), { kind: "primary" }), h("p", null, "The workers continue where they stopped.")]
        : [button("Pause", () => setPaused(true)), h("p", null, "The workers finish their current events and wait. Nothing is lost.")],
      button("Replay all…", () => replay(), { disabled: !group.parked }),
      h("p", null, "The handler gets the parked events again. Fix the cause first."),
      button("Skip…", () => skip(), { disabled: group.partitions.every((one) => one.position >= one.newest) }),
      h("p", null, "The group moves past events without handling them."));
  }

  return { isAllowed, replay, discard, skip, panel, setGroup: (latest) => (group = latest) };
}

/** A dialog that calls `act` on confirmation. If the request fails, it stays open and shows the error. */
function confirm(title, body, { action, kind }, act) {
  const problem = h("div");
  const submit = button(action, null, { kind, type: "submit" });
  async function onsubmit(event) {
    event.preventDefault();
    submit.disabled = true;
    try {
      await act();
      element.close();
    } catch (error) {
      if (error.name !== "ApiError") throw error;
      update(problem, errorBox(error));
      submit.disabled = false;
    }
  }
  const cancel = button("Cancel", () => element.close(), { autofocus: true });
  const element = dialog(title,
    h("form", { class: "stack", onsubmit }, body, problem, h("div", { class: "actions end" }, cancel, submit)));
}
