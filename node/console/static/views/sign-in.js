/** The sign-in form. It replaces the view without changing the route, so the user continues where they were. */

import { h } from "../lib/dom.js";
import { signIn } from "../lib/session.js";
import { button, card, errorBox, field, notice, page, update } from "../lib/ui.js";

/** @param {{reason?: string, cancel?: function}} options Why the user must sign in, or how to stay anonymous. */
export function renderSignIn(root, { reason, cancel }) {
  // The input has no name, so that no form submission can put the token into a URL.
  const input = h("input", { type: "password", required: true, autocomplete: "off" });
  const message = h("div", null, reason && notice("warn", reason));
  const submit = button("Sign in", null, { kind: "primary", type: "submit" });

  async function onsubmit(event) {
    event.preventDefault();
    submit.setAttribute("aria-busy", "true");
    try {
      await signIn(input.value.trim());
    } catch (error) {
      update(message, errorBox(error));
      input.select();
    } finally {
      submit.removeAttribute("aria-busy");
    }
  }

  root.append(
    h("div", { class: "sign-in" },
      page("Sign in", { subtitle: "The token stays in this tab until you sign out or close it." },
        card(null,
          h("form", { class: "stack", onsubmit },
            message,
            field("Access token", input, [
              h("code", null, "allsource users add"), " creates a user and prints its token. Without users, enter the client secret, or open the link that ",
              h("code", null, "launch"), " or ", h("code", null, "serve"), " printed.",
            ]),
            submit,
            cancel && button("Continue without a token", cancel, { kind: "quiet" }))))));
  input.focus();
}
