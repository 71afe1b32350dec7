/** Retention policies. A change can be saved only after its dry run, and only if nobody else changed them. */

import { request } from "../../lib/api.js";
import { h, name } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { poll } from "../../lib/poll.js";
import { href } from "../../lib/router.js";
import { canChange, cluster } from "../../lib/session.js";
import { button, card, dialog, empty, errorBox, facts, field, loading, notice, table, toast, update } from "../../lib/ui.js";

/** The longest timer of a browser, because a dry run takes longer in a larger store. */
const PREVIEW_MS = 2 ** 31 - 1;

const POLL_MS = 5000;
const LIMITS = [
  { key: "max_age", label: "Maximum age", hint: "Such as 12h or 30d", rule: "a positive number with a unit: ms, s, m, h or d" },
  { key: "max_count", label: "Events per stream", hint: "Keeps the newest", rule: "a positive whole number, such as 1000" },
  { key: "max_bytes", label: "Total size", hint: "Such as 10GiB", rule: "a positive number of bytes, or a size such as 500MB or 10GiB" },
];

// A limit can exceed 2**53, and a PUT replaces every policy. The page therefore keeps these numbers as text.
const decode = (text) => JSON.parse(text.replace(/("max_(?:count|bytes)": ?)(\d+)/g, '$1"$2"'));
const encode = (policies) => JSON.stringify({ policies }).replace(/("max_(?:count|bytes)":)"([1-9]\d*|0)"/g, "$1$2");

export function renderRetention(root, params, signal) {
  /** The policies as last read, and their ETag. */
  const stored = { policies: [], suspended: false, etag: null, reload };

  async function reload() {
    try {
      const response = await request("GET", "/v1/retention", { signal });
      const { policies, suspended = false } = decode(await response.text());
      Object.assign(stored, { policies, suspended, etag: response.headers.get("etag") });
      update(root, suspended && suspension(stored), policyList(stored), holds());
    } catch (error) {
      if (!signal.aborted && !(stored.etag && error.code === "unreachable")) update(root, errorBox(error, reload));
    }
  }

  root.append(loading());
  poll(reload, POLL_MS, signal);
}

function prefixLabel(prefix) {
  return prefix ? h("span", { class: "mono" }, name(prefix)) : h("em", { class: "nowrap" }, "All streams");
}

/** The policies without their actions, for an overview. */
export async function loadPolicyTable(signal) {
  const response = await request("GET", "/v1/retention", { signal });
  return policyTable(decode(await response.text()).policies, () => null);
}

function policyTable(policies, actionsOf) {
  const limit = (value) => (value == null ? h("span", { class: "muted" }, "–") : /^\d+$/.test(value) ? count(BigInt(value)) : value);
  const row = (policy) => [
    prefixLabel(policy.prefix),
    ...LIMITS.map(({ key }) => limit(policy[key])),
    policy.wait_for_groups === false ? "No" : "Yes",
    actionsOf(policy),
  ];
  const columns = [
    "Prefix",
    ...LIMITS.map(({ label }) => ({ label, numeric: true })),
    "Waits for groups",
    h("span", { class: "visually-hidden" }, "Actions"),
  ];
  return policies.length ? table(columns, policies.map(row)) : empty("No policies", "Every event is kept until you delete it.");
}

function policyList(stored) {
  const actionsOf = (policy) => canChange("delete", `${policy.prefix}*`) && h("div", { class: "actions end row-actions" },
    button("Edit", () => edit(stored, policy)),
    button("Remove", () => remove(stored, policy)));
  const header = {
    title: "Retention policies",
    hint: "A stream follows the policy with the longest matching prefix. Events beyond any of its limits are deleted.",
    actions: canChange("delete") && button("Add policy", () => edit(stored), { kind: "primary" }),
  };
  return card(header, policyTable(stored.policies, actionsOf));
}

function suspension(stored) {
  const text = h("p", null, "The policies will delete the expired events, and later ones as they expire.");
  return notice("warn",
    "No timer fires and no policy deletes events after a restore, until you resume them. ",
    canChange("delete") && button("Resume", () => changeDialog(stored, "Resume retention", text, null).requestSubmit()));
}

function holds() {
  return cluster().retention_holds?.map(({ group, prefix, events, by_parked: byParked }) =>
    notice("warn",
      "The consumer group ", h("a", { href: href("/group", { id: group }) }, name(group)),
      ` holds back ${plural(events, "expired event")} under `, prefixLabel(prefix), ".",
      byParked > 0 && ` Parked events are the cause for ${count(byParked)}. Fix the handler, and replay them.`));
}

function edit(stored, policy) {
  const input = (value) => h("input", { value, autocomplete: "off", spellcheck: "false" });
  const prefix = input();
  const limits = LIMITS.map(({ key }) => input(policy?.[key]));
  const waits = h("input", { type: "checkbox", checked: policy?.wait_for_groups !== false });
  const fields = [
    policy ? facts([["Prefix", prefixLabel(policy.prefix)]]) : field("Prefix", prefix, "Leave empty for all streams."),
    h("div", { class: "policy-limits" }, LIMITS.map(({ label, hint }, index) => field(label, limits[index], hint))),
    field("Keep events until the consumer groups have handled them", waits),
  ];
  changeDialog(stored, policy ? "Edit policy" : "Add policy", fields, (policies) => {
    const given = LIMITS.map(({ key }, index) => [key, limits[index].value.trim()]).filter(([, value]) => value);
    const changed = { prefix: policy?.prefix ?? prefix.value, ...Object.fromEntries(given), wait_for_groups: waits.checked };
    return [...policies.filter((one) => one.prefix !== policy?.prefix), changed];
  });
}

function remove(stored, policy) {
  const text = h("p", null, "The streams under ", prefixLabel(policy.prefix), " will follow the next shorter prefix, if one has a policy.");
  changeDialog(stored, "Remove policy", text, (policies) => policies.filter((one) => one.prefix !== policy.prefix)).requestSubmit();
}

/**
 * Opens a form that previews `change(policies)`, and then saves exactly what it previewed. Without `change`, it
 * resumes the policies. Returns the form.
 */
function changeDialog(stored, title, content, change) {
  let { policies, etag } = stored; // what the user saw when the dialog opened
  let previewed = null;
  const result = h("div", { "aria-live": "polite" });
  const preview = button("Preview", null, { type: "submit" });
  const save = button("Save", onSave, { kind: "primary", disabled: true });
  const [method, path] = change ? ["PUT", "/v1/retention"] : ["POST", "/v1/retention/resume"];
  const wanted = () => (change ? encode(change(policies)) : "{}");
  const send = (body, query, timeoutMs) =>
    request(method, path, { query, body, timeoutMs, headers: { "if-match": etag } });

  function show(shown, body = null) {
    previewed = body;
    save.disabled = body === null;
    update(result, shown);
  }

  async function onFailure(error) {
    if (error.code !== "precondition_failed") return show(errorBox(inFormTerms(error)));
    await stored.reload();
    ({ policies, etag } = stored);
    show(notice("warn", "Someone else has changed the policies, so nothing was saved. Preview your change again."));
  }

  async function onPreview(event) {
    event.preventDefault();
    const body = wanted();
    preview.setAttribute("aria-busy", "true");
    show(loading());
    try {
      const dryRun = await (await send(body, { dry_run: true }, PREVIEW_MS)).json();
      if (body === wanted()) show(effects(dryRun), body);
    } catch (error) {
      await onFailure(error);
    } finally {
      preview.removeAttribute("aria-busy");
    }
  }

  async function onSave() {
    try {
      await send(previewed);
    } catch (error) {
      return onFailure(error);
    }
    element.close();
    toast(change ? "Policies saved" : "Retention resumed");
    await stored.reload();
  }

  const form = h("form", { class: "stack", onsubmit: onPreview, oninput: () => show(null) },
    content,
    result,
    h("div", { class: "actions end" }, button("Cancel", () => element.close(), { kind: "quiet" }), preview, save));
  const element = dialog(title, form);
  return form;
}

/** The node checks a policy, and names a wrong value by its place in the request. The user knows only the form. */
function inFormTerms(error) {
  const [, key] = error.message.match(/policies\[\d+\](?:\.|: )(\w+)/) ?? [];
  if (error.status !== 400 || !key) return error;
  const limit = LIMITS.find((one) => one.key === key);
  if (limit) return { message: `${limit.label} must be ${limit.rule}.` };
  if (LIMITS.every((one) => error.message.includes(one.key))) return { message: "Enter at least one of the three limits." };
  return { message: error.message.match(/^policies\[\d+\]: (.*)/s)?.[1] ?? "The prefix is too long." };
}

function effects(dryRun) {
  const sum = (key) => dryRun.effects.reduce((total, effect) => total + effect[key], 0);
  const [events, held, byParked] = [sum("events"), sum("held"), sum("held_by_parked")];
  const when = dryRun.suspended ? "once retention is resumed" : "now";
  const { warnings } = dryRun;
  return notice(events || held || warnings.length ? "warn" : "info",
    h("strong", null, events
      ? `Saving deletes ${dryRun.is_upper_bound ? "at most " : ""}${plural(events, "event")} of ${plural(sum("streams"), "stream")} ${when}.`
      : `Saving deletes no events ${when}.`),
    warnings.map((warning) => ` Note that ${warning}.`).join(""),
    held > 0 && ` It deletes ${count(held)} more when the consumer groups have handled them.`,
    byParked > 0 && ` Of those, ${count(byParked)} wait for a replay of parked events.`,
    events > 0 && " This cannot be undone.");
}
