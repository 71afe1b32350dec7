/** Tells whether an append comes from a group's handler. A browser cannot tell. */

import { QuotaExceededError } from "./errors.js";

/** What this module needs of an `AsyncLocalStorage`. */
interface Storage {
  run<T>(value: true, callback: () => T): T;
  getStore(): true | undefined;
}

let inHandler: Storage | undefined;

/** The entry point for Node.js calls it. */
export function trackHandlers(storage: Storage): void {
  inHandler = storage;
}

/** Calls a handler. The appends that it starts may use the margin above a namespace's quota. */
export function callHandler<T>(handler: () => T): T {
  return inHandler ? inHandler.run(true, handler) : handler();
}

/** Sends an append. A handler's is sent again with `from_handler` if a quota rejects it. */
export function sendWithinMargin<T>(send: (fromHandler?: true) => Promise<T>): Promise<T> {
  if (!inHandler?.getStore()) return send();
  return send().catch((error: unknown) => {
    if (error instanceof QuotaExceededError) return send(true);
    throw error;
  });
}
