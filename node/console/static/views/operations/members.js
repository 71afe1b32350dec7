/** Requests that concern only the node that receives them, and so go to every member. */

import { cluster } from "../../lib/session.js";
import { badge } from "../../lib/ui.js";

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
export function failureBadge({ error }) {
  if (!error) return badge("bad", "Down");
  return badge("warn", error.code === "unreachable" ? "Not reachable" : error.code);
}
