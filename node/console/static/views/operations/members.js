/** Requests that concern only the node that receives them, and so go to every member. */

import { stateBadges } from "../../lib/conditions.js";
import { cluster } from "../../lib/session.js";
import { badge } from "../../lib/ui.js";

const FAILURES = { unreachable: "Not reachable", needs_reload: "Reload the page" };

/** Call `ask(id)` for each member that is not down. Returns `{node, value, error}` for every member. */
export function askMembers(ask) {
  return Promise.all(cluster().nodes.map(async (node) => {
    if (node.state === "down") return { node };
    try {
      return { node, value: await ask(node.id) };
    } catch (error) {
      if (error.name !== "ApiError") throw error;
      return { node, error };
    }
  }));
}

/** Why a result of `askMembers` has no value. */
export function failureBadge({ node, error }) {
  if (!error) return stateBadges(node);
  return badge("warn", FAILURES[error.code] ?? error.code);
}
