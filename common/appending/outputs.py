"""Appends of a batch handler: each event is stored once, however the batches are cut.

A node recognizes a retry by the first event id of each *part* of an append, and only if the whole append is
repeated. That keeps bulk appends cheap, but a batch handler cannot repeat an append: after a crash, a
failed attempt or a reset it gets other batches. So while a batch handler runs, the client and the
repositories send each event as a part of its own, which indexes every id. If some ids are stored already,
the `EventIdConflict` lists the events that are stored with the same content, and the rest is sent again.
So are the changes of timers that the stored events were appended without. The others are
sent as `repeated_timers`, so that the node does not set a timer again that may have fired since.

A handler of single events repeats its appends exactly, but an import stores their events in other appends.
So after a conflict, it asks in the same way whether all of its events are stored.
"""

from collections.abc import Awaitable, Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial

from allsource.common.appending.causes import (
    Send,
    has_cause,
    is_in_handler,
    timer_names_in,
    with_cause,
)
from allsource.storage.model.answers import AppendedStream, AppendResult
from allsource.storage.model.appends.append import STREAMS_MAX, AppendPart, AppendRequest, StreamCheck
from allsource.storage.model.appends.append_fields import options_in
from allsource.storage.model.chunks import pack_chunks, unpack_chunks
from allsource.storage.model.errors import (
    EventIdConflict,
    OutcomeUnknown,
    QuotaExceeded,
    Rejected,
    StreamDeleted,
    WrongExpectedVersion,
)
from allsource.storage.model.expected import ANY, NEVER_MET
from allsource.storage.model.partition import tag_of
from allsource.storage.model.timers import TIMERS_UNCHANGED

IN_BATCH_HANDLER = ContextVar("allsource.in_batch_handler", default=False)


@contextmanager
def batch_handler() -> Iterator[None]:
    """Mark the appends of this block, and of the tasks that it starts, as those of a batch handler."""
    before = IN_BATCH_HANDLER.set(True)
    try:
        yield
    finally:
        IN_BATCH_HANDLER.reset(before)


def is_output(request: AppendRequest) -> bool:
    """Whether it is an append of a handler that needs `append_output`."""
    if request.timers or request.cancelled_timers:
        return has_cause(request) or _is_of_batch(request)
    return (IN_BATCH_HANDLER.get() or is_in_handler()) and bool(request.parts)


def _is_of_batch(request: AppendRequest) -> bool:
    return IN_BATCH_HANDLER.get() and bool(request.parts or request.timers)


def append_output(request: AppendRequest, send: Send, *, compress: bool) -> Awaitable[AppendResult]:
    """Send an append of a handler, so that a redelivery does not repeat it."""
    once = _append_each_once if _is_of_batch(request) else _append_whole_once
    send = partial(_send_within_margin, send)

    def append(send: Send) -> Awaitable[AppendResult]:
        return once(request, send, compress=compress)

    return with_cause(request, send, append) if has_cause(request) else append(send)


async def _send_within_margin(send: Send, request: AppendRequest) -> AppendResult:
    """Use the margin above a quota if necessary (rule 152). The first attempt omits the field, because
    no fast path serves it."""
    try:
        return await send(request)
    except QuotaExceeded:
        pass
    return await send(request._replace(from_handler=True))


async def _append_whole_once(request: AppendRequest, send: Send, *, compress: bool) -> AppendResult:
    """Send the request. It is a retry also if other appends have stored all of its events."""
    try:
        return await send(request)
    except EventIdConflict as conflict:
        if "reason" in conflict.details or request.marks or not request.parts:
            raise
        with suppress(EventIdConflict, WrongExpectedVersion, StreamDeleted):
            return await _stored_result(request, send, compress=compress)
        raise


async def _stored_result(request: AppendRequest, send: Send, *, compress: bool) -> AppendResult:
    """The result for events that are all stored, found by appends that cannot succeed. Raises their error
    if an event is missing or differs."""

    def ask(some: AppendRequest) -> Awaitable[AppendResult]:
        return send(some._replace(parts=tuple([part._replace(expected=NEVER_MET) for part in some.parts])))

    parts, labels = _one_event_each(request.parts, compress=compress), _labels_of_each(request)
    results: list[AppendResult] = []
    for at in range(0, len(parts), STREAMS_MAX):
        some = slice(at, at + STREAMS_MAX)
        question = AppendRequest(parts[some], partition=request.partition, labels=labels[some])
        await _append_missing(question._replace(compares_data=request.compares_data), ask, results)
    return _combined(results)


async def _append_each_once(request: AppendRequest, send: Send, *, compress: bool) -> AppendResult:
    """Append those events of the request that are not stored yet; the result covers all of them.

    More than `STREAMS_MAX` events become several appends, unless the request has a condition, marks or
    timers: then it must stay atomic, and is sent as it is.
    """
    if not request.parts:  # no stored event can show that an earlier batch has set some of the timers
        return await send_repeating_timers(request, set(), send)
    parts = _one_event_each(request.parts, compress=compress)
    labels = _labels_of_each(request)
    if len(parts) > STREAMS_MAX and _is_conditional(request):
        return await send(request)
    results: list[AppendResult] = []
    try:
        for at in range(0, len(parts), STREAMS_MAX):
            some = slice(at, at + STREAMS_MAX)
            await _append_missing(request._replace(parts=parts[some], labels=labels[some]), send, results)
    except Rejected as error:
        if all(result.duplicate for result in results):
            raise
        raise OutcomeUnknown(
            f"only the first events of this append were stored: {error.message}. Retry with the same ids",
            reason=error.code,
        ) from error
    return _combined(results)


def _one_event_each(parts: Sequence[AppendPart], *, compress: bool) -> tuple[AppendPart, ...]:
    split: list[AppendPart] = []
    for part in parts:
        split += [
            AppendPart(
                part.stream, ANY if number else part.expected, pack_chunks([event], compress=compress)
            )
            for number, event in enumerate(unpack_chunks(part.chunks))
        ] or [part]  # the node rejects a part without events
    return tuple(split)


def _labels_of_each(request: AppendRequest) -> tuple[tuple[str, ...], ...]:
    """`request.labels` for the parts of `_one_event_each`."""
    return tuple(
        labels
        for part, labels in zip(request.parts, request.labels, strict=bool(request.labels))
        for _ in range(sum(chunk.count for chunk in part.chunks) or 1)
    )


def _is_conditional(request: AppendRequest) -> bool:
    expects = any(part.expected != ANY for part in request.parts)
    return expects or any(field.is_conditional for field in options_in(request))


async def _append_missing(request: AppendRequest, send: Send, results: list[AppendResult]) -> None:
    """Send the request until each of its events is stored, and add what is known of them to `results`."""
    whole = request
    owed: set[tuple[str, str]] = set()  # the timers that were not changed with the stored events
    if request.timers:
        try:
            if not (result := await send(request)).duplicate:
                results.append(result)
                return
        except EventIdConflict as conflict:
            owed = _unchanged_in(conflict)
    while request.parts:
        try:
            results.append(await send_repeating_timers(request, owed, send))
        except EventIdConflict as conflict:
            if unchanged := _unchanged_in(conflict):
                # Some ids are stored, so the next attempt writes nothing, and only tells which.
                owed |= unchanged
                request = _with_timers(request, whole, timer_names_in(request) - owed)
                continue
            stored = _stored_in(conflict, request)
            if not stored:  # an id was used for another event
                raise
        else:
            if owed and (results[-1].duplicate or not owed <= timer_names_in(request)):
                await send(_with_timers(AppendRequest(()), whole, owed))
            return
        results += stored.values()
        request = _without(request, stored)
        request = _with_timers(request, whole, timer_names_in(request) | owed)
    # The events were stored with further ones, by a longer batch. Its changes of timers are the newer ones.


async def send_repeating_timers(
    request: AppendRequest, owed: Container[tuple[str, str]], send: Send
) -> AppendResult:
    """Send a request whose timers, except the `owed` ones, may have been set by an earlier delivery."""
    if repeated := tuple(each[:2] for each in request.timers if each[:2] not in owed):
        request = request._replace(repeated_timers=repeated)
    return await send(request)


def _unchanged_in(conflict: EventIdConflict) -> set[tuple[str, str]]:
    is_listed = conflict.details.get("reason") == TIMERS_UNCHANGED
    return {(stream, name) for stream, name in conflict.details["timers"]} if is_listed else set()


def _with_timers(
    request: AppendRequest, whole: AppendRequest, names: set[tuple[str, str]]
) -> AppendRequest:
    """The request with what `whole` does to these timers, and to no others."""
    return request._replace(
        timers=tuple(each for each in whole.timers if each[:2] in names),
        cancelled_timers=tuple(each for each in whole.cancelled_timers if each[:2] in names),
    )


def _stored_in(conflict: EventIdConflict, request: AppendRequest) -> dict[int, AppendResult]:
    """By the number of its part, the result for each event that the conflict lists as stored."""
    details = conflict.details
    return {
        number: AppendResult(
            details["partition"],
            details["index"],
            position,
            position,
            (AppendedStream(request.parts[number].stream, version, version),),
            duplicate=True,
            tag_number=tag_number,
            timestamp_us=details["timestamp_us"],
        )
        for number, version, position, tag_number in details.get("stored", ())
    }


def _without(request: AppendRequest, stored: dict[int, AppendResult]) -> AppendRequest:
    """The request without its stored events. What they expected is expected by the next event instead,
    counted on past each stored event that met the expectation. A stream whose events are all stored has had
    its timers changed with them."""
    parts = []
    pending: dict[str, int] = {}
    expected_tag, condition, checks = request.expected_tag, request.condition, request.checks
    for number, part in enumerate(request.parts):
        expected = pending.pop(part.stream, ANY)
        if part.expected != ANY:
            expected = part.expected
        if (result := stored.get(number)) is None:
            parts.append(part._replace(expected=expected))
        else:
            pending[part.stream] = _past(expected, result.streams[0].first_version)
            expected_tag = _past(expected_tag, result.tag_number)
            if condition is not None:
                condition = condition._replace(after=_past(condition.after, result.tag_number))
            checks = tuple([_check_past(check, result.streams[0]) for check in checks])
    done = {part.stream for part in request.parts}.difference(part.stream for part in parts)
    request = request._replace(
        condition=condition,
        checks=checks,
        timers=tuple(timer for timer in request.timers if timer.stream not in done),
        cancelled_timers=tuple(each for each in request.cancelled_timers if each.stream not in done),
    )
    labels = tuple(own for number, own in enumerate(request.labels) if number not in stored)
    return request._replace(parts=tuple(parts), labels=labels, expected_tag=expected_tag)


def _check_past(check: StreamCheck, stored: AppendedStream) -> StreamCheck:
    is_same = check.stream == stored.stream
    return check._replace(expected=_past(check.expected, stored.first_version)) if is_same else check


def _past(expected: int, number: int) -> int:
    return number if expected >= 0 and number == expected + 1 else expected


def _combined(results: Sequence[AppendResult]) -> AppendResult:
    """One result from the first to the last event of all these."""
    if len(results) == 1:
        return results[0]
    ordered = sorted(results, key=lambda result: result.first_position)
    streams: dict[str, AppendedStream] = {}
    for result in ordered:
        for part in result.streams:
            streams[part.stream] = streams.get(part.stream, part)._replace(last_version=part.last_version)
    return ordered[-1]._replace(
        first_position=ordered[0].first_position,
        streams=tuple(streams.values()),
        duplicate=all(result.duplicate for result in results),
        tag_number=ordered[-1].tag_number if len(set(map(tag_of, streams))) == 1 else 0,
    )
