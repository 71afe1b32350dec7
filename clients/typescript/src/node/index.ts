/** `allsource` on Node.js, where a handler's appends can be told from others. */

import { AsyncLocalStorage } from "node:async_hooks";
import { trackHandlers } from "../handlers.js";

trackHandlers(new AsyncLocalStorage<true>());

export * from "../index.js";
