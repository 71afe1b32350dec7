/** The errors of the client. Each says whether the call may have had an effect. */

import type { components } from "./api.js";
import { recognizeCopies } from "./copies.js";

type Schemas = components["schemas"];
type NodeErrorCode = Schemas[Extract<keyof Schemas, `Error${number}`>]["error"];
/** Only `allsource serve` sends these, so the types that are generated from a node lack them. */
type DatabaseErrorCode = "needs_nodes" | "read_only" | "store_moved";

/** The stable code of an error. A newer node can send a code that is not listed. */
export type ErrorCode = NodeErrorCode | DatabaseErrorCode | "events_deleted" | "http_error" | (string & {});

type ErrorDetails = Readonly<Record<string, unknown>>;

/** The base of all errors. */
export abstract class AllsourceError extends Error {
  /** True if the call certainly had no effect. */
  abstract readonly definite: boolean;
  readonly code: ErrorCode;
  /** The other fields of the node's response, with the names of the HTTP API. */
  readonly details: ErrorDetails;

  constructor(code: ErrorCode, message: string, details: ErrorDetails = {}, options?: { cause?: unknown }) {
    super(message, options);
    this.name = NAMES.get(new.target) ?? new.target.name;
    this.code = code;
    this.details = details;
  }
}

/** The call had no effect. */
export class RejectedError extends AllsourceError {
  readonly definite = true;
}

/** The options of every call. */
export interface CallOptions {
  /** Cancels the call, which then throws the signal's reason, or `OutcomeUnknownError` for a sent write. */
  signal?: AbortSignal | undefined;
  /** The time for a request with all its retries. The default is the client's. */
  timeoutMs?: number | undefined;
}

/** A write may or may not have committed. `cause` says what went wrong last. */
export class OutcomeUnknownError<Result = unknown> extends AllsourceError {
  readonly definite = false;
  /** The ids of the append's events. For each stream, those of its timers follow those of its events. */
  readonly eventIds: readonly string[];
  readonly #retry: (options: CallOptions) => Promise<Result>;

  constructor(cause: unknown, eventIds: readonly string[], retry: (options: CallOptions) => Promise<Result>) {
    const message = `the write may or may not have committed (${messageOf(cause)}); call retry() to find out`;
    super("outcome_unknown", message, {}, { cause });
    this.eventIds = eventIds;
    this.#retry = retry;
  }

  /** Sends the same write again, with the same ids and key. The outcome covers the earlier attempts too. */
  retry(options: CallOptions = {}): Promise<Result> {
    return this.#retry(options);
  }
}

/** No node could serve the call in time. Retry later. */
export class UnavailableError extends RejectedError {}
/** An argument is invalid, or exceeds a limit. */
export class InvalidRequestError extends RejectedError {}
/** The token or cursor is of another store, or refers to events that a restore has lost. */
export class HistoryChangedError extends RejectedError {}
/** The token or client certificate is missing, wrong or revoked. */
export class UnauthorizedError extends RejectedError {}
/** The user lacks a grant. */
export class AccessDeniedError extends RejectedError {}
/** The namespace is above its quota, or has too much removed data on disk, and takes no new events or timers. */
export class QuotaExceededError extends RejectedError {
  declare readonly details: {
    namespace: string;
    size_bytes: number;
    quota_bytes: number;
    waiting_bytes?: number;
  };
}
/** The stream does not exist. */
export class NotFoundError extends RejectedError {}
/** The stream was deleted forever. */
export class StreamDeletedError extends RejectedError {}
/** These event ids are already stored with different content. */
export class EventIdConflictError extends RejectedError {}
/** An event matches `failIf`. Read the tag and decide again. */
export class ConditionFailedError extends RejectedError {}
/** A timer in `cancelTimers` has already fired. */
export class TimerFiredError extends RejectedError {}
/** The mark is at or past the requested position, or has a higher generation. */
export class MarkRefusedError extends RejectedError {}

/** Another writer appended first. Read the stream and decide again. */
export class WrongExpectedVersionError extends RejectedError {
  declare readonly details: { stream: string; expected: number | "no_stream" | "exists"; actual: number };
}

/** Another writer appended under the tag first. Read the tag and decide again. */
export class WrongExpectedTagError extends RejectedError {
  declare readonly details: { tag: string; expected: number; actual: number };
}

/** Events were deleted before this reader reached them. */
export class EventsDeletedError extends RejectedError {}

/** The group has not handled the append in time, and may still do so. The append itself is stored. */
export class WaitTimeoutError extends RejectedError {}
/** The group has parked, discarded or skipped an event of the append. `details.reason` says which. */
export class EventNotHandledError extends RejectedError {}

/** A group's handler used up its attempts on the event in `details`. `cause` is what it threw last. */
export class HandlerFailedError extends AllsourceError {
  readonly definite = false;
}

/** An erasure has done what the user's grants allow, and may have left data. `details.roles` are missing. */
export class ErasureIncompleteError extends AllsourceError {
  readonly definite = false;
}

/** A minifier renames classes, but not the keys of an object. */
const NAMES = new Map<{ prototype: object }, string>(
  Object.entries({
    AllsourceError,
    RejectedError,
    OutcomeUnknownError,
    UnavailableError,
    InvalidRequestError,
    HistoryChangedError,
    UnauthorizedError,
    AccessDeniedError,
    QuotaExceededError,
    NotFoundError,
    StreamDeletedError,
    EventIdConflictError,
    ConditionFailedError,
    TimerFiredError,
    MarkRefusedError,
    WrongExpectedVersionError,
    WrongExpectedTagError,
    EventsDeletedError,
    WaitTimeoutError,
    EventNotHandledError,
    HandlerFailedError,
    ErasureIncompleteError,
  }).map(([name, kind]) => [kind, name]),
);
for (const [kind, name] of NAMES) recognizeCopies(kind, name);

const CLASSES = new Map<ErrorCode, typeof RejectedError | typeof HandlerFailedError>([
  ["access_denied", AccessDeniedError],
  ["condition_failed", ConditionFailedError],
  ["disk_full", UnavailableError],
  ["erasure_incomplete", ErasureIncompleteError],
  ["event_id_conflict", EventIdConflictError],
  ["event_not_handled", EventNotHandledError],
  ["events_deleted", EventsDeletedError],
  ["handler_failed", HandlerFailedError],
  ["history_changed", HistoryChangedError],
  ["invalid", InvalidRequestError],
  ["mark_refused", MarkRefusedError],
  ["no_majority", UnavailableError],
  ["no_owner", UnavailableError],
  ["not_found", NotFoundError],
  ["overloaded", UnavailableError],
  ["queue_full", UnavailableError],
  ["quota_exceeded", QuotaExceededError],
  ["shutting_down", UnavailableError],
  ["stream_deleted", StreamDeletedError],
  ["timer_fired", TimerFiredError],
  ["too_large", InvalidRequestError],
  ["unauthorized", UnauthorizedError],
  ["unavailable", UnavailableError],
  ["wait_timeout", WaitTimeoutError],
  ["wrong_expected_tag", WrongExpectedTagError],
  ["wrong_expected_version", WrongExpectedVersionError],
]);

/**
 * The error for a node's error body. A failure of the node counts as unavailability, which is true of a
 * read. The transport turns it into an `OutcomeUnknownError` for a write.
 */
export function errorFromBody(body: Schemas["Error"], status?: number): AllsourceError {
  const { error: code, message, definite, ...details } = body;
  const kind = CLASSES.get(code) ?? (!definite || status === 503 ? UnavailableError : RejectedError);
  return new kind(code, message, details);
}

export function invalid(message: string, cause?: unknown): InvalidRequestError {
  return new InvalidRequestError("invalid", message, {}, cause === undefined ? {} : { cause });
}

export function messageOf(error: unknown): string {
  try {
    return error instanceof Error ? error.message : String(error);
  } catch {
    return "an object without a text"; // a handler can throw anything
  }
}
