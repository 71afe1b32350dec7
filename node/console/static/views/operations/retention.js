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

const waitsForGroups = (policy) => policy?.wait_for_groups !== false;
const policyOf = (policies, prefix) => policies.find((one) => one.prefix === prefix);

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
    waitsForGroups(policy) ? "Yes" : "No",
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
  const waits = h("input", { type: "checkbox", checked: waitsForGroups(policy) });
  const fields = [
    policy ? facts([["Prefix", prefixLabel(policy.prefix)]]) : field("Prefix", prefix, "Leave empty for all streams."),
    h("div", { class: "policy-limits" }, LIMITS.map(({ label, hint }, index) => field(label, limits[index], hint))),
    field("Keep events until the consumer groups have handled them", waits),
  ];
  const change = (policies) => {
    const given = LIMITS.map(({ key }, index) => [key, limits[index].value.trim()]).filter(([, value]) => value);
    const changed = { prefix: policy?.prefix ?? prefix.value, ...Object.fromEntries(given), wait_for_groups: waits.checked };
    return [...policies.filter((one) => one.prefix !== policy?.prefix), changed];
  };
  /** The fields that the user has left alone take the values that somebody else has stored. */
  const follow = (policies) => {
    const newer = policy && policyOf(policies, policy.prefix);
    if (!newer) return;
    LIMITS.forEach(({ key }, index) => {
      if (limits[index].value.trim() === (policy[key] ?? "")) limits[index].value = newer[key] ?? "";
    });
    if (waits.checked === waitsForGroups(policy)) waits.checked = waitsForGroups(newer);
    policy = newer;
  };
  follow(stored.policies); // the row may be older than the last poll
  changeDialog(stored, policy ? "Edit policy" : "Add policy", fields, change, follow);
}

function remove(stored, policy) {
  const text = h("p", null, "The streams under ", prefixLabel(policy.prefix), " will follow the next shorter prefix, if one has a policy.");
  changeDialog(stored, "Remove policy", text, (policies) => policies.filter((one) => one.prefix !== policy.prefix)).requestSubmit();
}

/**
 * Opens a form that previews `change(policies)`, and then saves exactly what it previewed. Without `change`, it
 * resumes the policies. `onNewer` gets the policies after somebody else has changed them. Returns the form.
 */
function changeDialog(stored, title, content, change, onNewer = () => {}) {
  const original = stored.policies; // what the user saw when the dialog opened
  let { policies, etag } = stored;
  let previewed = null;
  let previewing = new AbortController();
  const conflict = h("div", { "aria-live": "polite", hidden: true });
  const result = h("div", { "aria-live": "polite" });
  const preview = button("Preview", null, { type: "submit" });
  const save = button("Save", onSave, { kind: "primary", disabled: true });
  const [method, path] = change ? ["PUT", "/v1/retention"] : ["POST", "/v1/retention/resume"];
  const wanted = () => (change ? encode(change(policies)) : "{}");
  const send = (body, options) => request(method, path, { ...options, body, headers: { "if-match": etag } });

  /** Also ends the preview in progress, which the server would finish before the next. */
  function show(shown, body = null) {
    previewing.abort();
    preview.removeAttribute("aria-busy");
    previewed = body;
    save.disabled = body === null;
    update(result, shown);
  }

  async function onFailure(error) {
    if (error.code !== "precondition_failed") return show(errorBox(inFormTerms(error)));
    await stored.reload();
    ({ policies, etag } = stored);
    onNewer(policies);
    update(conflict, notice("warn", "Someone else has changed the policies, so nothing was saved. Preview your change again.",
      h("ul", { class: "policy-changes" }, differences(original, policies)))).hidden = false;
    show(null);
  }

  async function onPreview(event) {
    event.preventDefault();
    const body = wanted();
    show(loading());
    preview.setAttribute("aria-busy", "true");
    const { signal } = (previewing = new AbortController());
    try {
      const dryRun = await (await send(body, { query: { dry_run: true }, timeoutMs: PREVIEW_MS, signal })).json();
      if (!signal.aborted) show(effects(dryRun), body);
    } catch (error) {
      if (!signal.aborted) await onFailure(error);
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
    conflict,
    result,
    h("div", { class: "actions end" }, button("Cancel", () => element.close(), { kind: "quiet" }), preview, save));
  const element = dialog(title, form);
  element.addEventListener("close", () => previewing.abort());
  return form;
}

/** A list item for each policy that was added, changed or removed. */
function differences(before, after) {
  const settings = (policy) => [
    ...LIMITS.map(({ key, label }) => [label, policy?.[key] ?? "none"]),
    ["Waits for groups", waitsForGroups(policy) ? "yes" : "no"],
  ];
  return [...new Set([...before, ...after].map(({ prefix }) => prefix))].sort().map((prefix) => {
    const [old, now] = [policyOf(before, prefix), policyOf(after, prefix)];
    if (!now) return h("li", null, prefixLabel(prefix), " was removed.");
    const was = settings(old).map(([, value]) => value);
    const changed = settings(now).flatMap(([label, value], index) =>
      (value === was[index] ? [] : ` ${label}: ${old ? `${was[index]} → ` : ""}${value}.`));
    return changed.length > 0 && h("li", null, prefixLabel(prefix), old ? " was changed." : " was added.", changed);
  });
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
