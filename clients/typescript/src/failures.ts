/**
 * Decides what a failed attempt means. A call can take several attempts on several nodes, and its result must
 * be true of all of them: after an attempt that may have arrived, most rejections no longer prove anything.
 */

import { type AllsourceError, errorFromBody, messageOf, RejectedError, UnavailableError } from "./errors.js";
import { parseJson } from "./json.js";
import type { Schemas } from "./routes.js";

export interface Failure {
  error: AllsourceError;
  /** Whether the attempt certainly had no effect. */
  definite: boolean;
  /** What can help: nothing, another node, or only waiting, as for a rate limit. */
  remedy: "none" | "failover" | "wait";
  /** How long to leave this node alone. `Infinity` if it will never serve the call. */
  waitMs: number;
}

/** The codes of a node that cannot serve this client, while others may. */
const WRONG_NODE = new Set(["wrong_cluster", "host_refused", "tls_needed"]);
/** The statuses with which a proxy rejects a request's form, credential or size. Waiting does not help. */
const ABOUT_REQUEST = new Set<unknown>([400, 401, 413, 414, 431]);
/** The codes with which Node.js reports a TLS handshake that cannot succeed. */
const TLS_REFUSED = /CERT|^UNABLE_TO_|^ERR_SSL_(WRONG_VERSION_NUMBER|TLSV1_ALERT_UNKNOWN_CA)$/;

/** The failure for a response that is not a success. */
export function failureOfResponse(
  url: string,
  status: number,
  retryAfter: string | null,
  text: string,
): Failure {
  const waitMs = retryAfterMs(retryAfter);
  const body = errorBodyIn(text);
  if (!body) {
    // A proxy responded. With a 5xx or a timeout, it may have passed the request on.
    const message = `${url} responded with HTTP ${status}, but not as an allsource node: ${text.slice(0, 200)}`;
    const definite = status >= 400 && status < 499 && status !== 408;
    const isFinal = definite && status !== 429;
    const error = new (isFinal ? RejectedError : UnavailableError)("http_error", message, { status });
    return { error, definite, remedy: isFinal ? "none" : "failover", waitMs };
  }
  const error = errorFromBody(body, status);
  const { definite } = body;
  const askedMs = error.details.retry_after_ms;
  if (typeof askedMs === "number") return { error, definite, remedy: "wait", waitMs: askedMs };
  if (WRONG_NODE.has(error.code)) return { error, definite, remedy: "failover", waitMs: Infinity };
  return { error, definite, remedy: error instanceof UnavailableError ? "failover" : "none", waitMs };
}

/** Whether a node itself has rejected the attempt. */
export function isFromNode({ error }: Failure): boolean {
  return error.code !== "http_error" && !(error instanceof UnavailableError);
}

/**
 * A proxy that has lost its route to a node responds with a status of its own, often 404. That is an outage,
 * if the addresses are known to be right.
 */
export function asOutage(failure: Failure): Failure {
  const { code, message, details } = failure.error;
  if (code !== "http_error" || ABOUT_REQUEST.has(details.status)) return failure;
  return { ...failure, error: new UnavailableError(code, message, details), remedy: "failover" };
}

/** Before any node has responded, such a status may mean a wrong address. The others are still tried. */
export function asWrongAddress(failure: Failure): Failure {
  const isAboutAddress = failure.remedy === "none" && asOutage(failure) !== failure;
  return isAboutAddress ? { ...failure, remedy: "failover", waitMs: Infinity } : failure;
}

/** The failure for a request without a complete response. A browser never says whether it was sent. */
export function failureOfNetwork(url: string, thrown: unknown): Failure {
  let cause = thrown as NetworkError;
  while (cause?.cause) cause = cause.cause;
  const isRefused = TLS_REFUSED.test(cause?.code ?? "") || cause?.message === "bad port";
  const reason = messageOf(cause) || cause?.code;
  return {
    error: new UnavailableError("unavailable", `no response from ${url}: ${reason}`, {}, { cause: thrown }),
    definite: isRefused || neverConnected(cause),
    remedy: "failover",
    waitMs: isRefused ? Infinity : 0,
  };
}

type NetworkError =
  | { message?: string; code?: string; syscall?: string; cause?: NetworkError; errors?: NetworkError[] }
  | undefined;

function neverConnected(error: NetworkError): boolean {
  if (error?.errors?.length) return error.errors.every(neverConnected); // one for each address of the host
  return (
    ["connect", "getaddrinfo"].includes(error?.syscall ?? "") || error?.code === "UND_ERR_CONNECT_TIMEOUT"
  );
}

/**
 * Whether the rejection of an append with events also proves that no earlier attempt has succeeded, or ever
 * will. A node recognizes an attempt that did succeed by its ids, before any other check. A delayed attempt
 * cannot succeed if it expects something that the store has passed for good.
 */
export function settlesAppend({ code, details }: RejectedError): boolean {
  switch (code) {
    case "wrong_expected_version":
    case "wrong_expected_tag":
      return (details.expected === "no_stream" ? 0 : Number(details.expected)) < Number(details.actual);
    case "condition_failed":
      return "number" in details; // otherwise the tag can still reach the condition's `after`
    default:
      return code === "event_id_conflict" || code === "mark_refused" || code === "stream_deleted";
  }
}

function errorBodyIn(text: string): Schemas["Error"] | undefined {
  try {
    const body = parseJson(text) as Schemas["Error"];
    return typeof body.error === "string" && typeof body.definite === "boolean" ? body : undefined;
  } catch {
    return undefined;
  }
}

/** The header has seconds, or a date if a proxy wrote it. */
function retryAfterMs(header: string | null): number {
  if (!header) return 0;
  return (/^\d+$/.test(header) ? Number(header) * 1000 : Date.parse(header) - Date.now()) || 0;
}
