"""Timers: events that are appended to a stream when they are due."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import NamedTuple

from allsource.storage.model.arguments import describe_value
from allsource.storage.model.chunks import Chunk, pack_chunks
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import NewEvent
from allsource.storage.model.labels import Labels, labels_of
from allsource.storage.model.packing import Natural
from allsource.storage.model.partition import check_name
from allsource.storage.model.times import as_microseconds

TIMERS_MAX = 1024
"""The most timers that one append sets, and the most that it cancels."""


class Timer(NamedTuple):
    """An event that the store appends to a stream, with these `labels`, when it is due. `due` is a time
    with a time zone, or a delay from the append that sets the timer. `name` is unique in the stream."""

    name: str
    due: datetime | timedelta
    event: NewEvent
    labels: Iterable[str] = ()


class SetTimer(NamedTuple):
    """A `Timer` in a request. With `is_delay`, `due_us` counts from the append's timestamp."""

    stream: str
    name: str
    due_us: Natural
    is_delay: bool
    chunks: tuple[Chunk, ...]
    labels: Labels


class CancelTimer(NamedTuple):
    """The cancellation of a timer in a request."""

    stream: str
    name: str


def timers_of(stream: str, timers: object) -> list[SetTimer]:
    """The timers that a caller sets on a stream. Raises `InvalidRequest`."""
    if isinstance(timers, Timer):
        timers = [timers]
    if isinstance(timers, str | bytes) or not isinstance(timers, Iterable):
        raise InvalidRequest(f"timers must be a list of Timer, not {describe_value(timers)}")
    return [_set_timer(stream, timer, f"timers[{number}]") for number, timer in enumerate(timers)]


def _set_timer(stream: str, timer: object, where: str) -> SetTimer:
    if not isinstance(timer, Timer):
        raise InvalidRequest(f"{where} must be a Timer, not {describe_value(timer)}")
    check_name(timer.name, "a timer's name")
    due: object = timer.due
    event: object = timer.event
    if not isinstance(due, datetime | timedelta):
        raise InvalidRequest(f"{where}.due must be a datetime or a timedelta, not {describe_value(due)}")
    if not isinstance(event, NewEvent):
        raise InvalidRequest(f"{where}.event must be a NewEvent, not {describe_value(event)}")
    is_delay = isinstance(due, timedelta)
    due_us = due // timedelta(microseconds=1) if isinstance(due, timedelta) else as_microseconds(due)
    chunks, labels = pack_chunks([event], compress=False), labels_of(f"{where}.labels", timer.labels)
    return SetTimer(stream, timer.name, max(0, due_us), is_delay, chunks, labels)


def cancellations_of(stream: str, names: object) -> list[CancelTimer]:
    """The timers of a stream that a caller cancels. Raises `InvalidRequest`."""
    if isinstance(names, str | bytes) or not isinstance(names, Iterable):
        raise InvalidRequest(f"cancel_timers must be a list of names, not {describe_value(names)}")
    cancelled = [CancelTimer(stream, name) for name in names]
    for _, name in cancelled:
        check_name(name, "a timer's name")
    return cancelled
