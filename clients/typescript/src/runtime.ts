/** Where the runtimes other than Node.js and browsers need other behaviour. */

/** Cloudflare Workers drop the pending work of a request that ends, so no call may wait for that of another. */
export const IS_WORKERD = globalThis.navigator?.userAgent === "Cloudflare-Workers";

/** Bun sends a DELETE again when its connection breaks, and reports only the second failure. */
export const RESENDS_DELETE = "Bun" in globalThis;
