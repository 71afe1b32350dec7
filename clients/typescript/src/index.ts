export type { Cause, Effects } from "./causes.js";
export { Client, type Mark, type PendingTimer, type StreamInfo } from "./client.js";
export { type ConflictOptions, retryOnConflict } from "./conflicts.js";
export type { EraseByLabelOptions, LabelErasure } from "./erasures.js";
export {
  AccessDeniedError,
  AllsourceError,
  type CallOptions,
  ConditionFailedError,
  ErasureIncompleteError,
  type ErrorCode,
  EventIdConflictError,
  EventNotHandledError,
  EventsDeletedError,
  HandlerFailedError,
  HistoryChangedError,
  InvalidRequestError,
  MarkRefusedError,
  NotFoundError,
  OutcomeUnknownError,
  QuotaExceededError,
  RejectedError,
  StreamDeletedError,
  TimerFiredError,
  UnauthorizedError,
  UnavailableError,
  WaitTimeoutError,
  WrongExpectedTagError,
  WrongExpectedVersionError,
} from "./errors.js";
export type { EventType, NewEvent, Query, RecordedEvent, Time } from "./events.js";
export { type BatchContext, type ConsumeOptions, type EventContext, Park } from "./groups.js";
export { derivedEventId, newEventId } from "./ids.js";
export { type Notice, noticeOf } from "./notices.js";
export type { GroupState, GroupStateOptions, WaitOptions } from "./progress.js";
export type {
  ConsistencyOptions,
  FindOptions,
  ReadAllOptions,
  Reader,
  ReadStreamOptions,
  ReadTagOptions,
  TagReader,
} from "./reads.js";
export type { SubscribedEvent, SubscribeOptions, Subscription } from "./subscription.js";
export type { ClientOptions, Fetch, FetchInit, FetchResponse } from "./transport.js";
export type {
  AppendManyOptions,
  AppendManyResult,
  AppendOptions,
  AppendResult,
  Condition,
  DeleteOptions,
  ExpectedVersion,
  RemoveOptions,
  RemoveResult,
  StreamAppend,
  Timer,
} from "./writes.js";
