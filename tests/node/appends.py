"""Append requests for node tests, as the HTTP and native APIs build them."""

from collections.abc import Sequence

from allsource.cluster.protocol.requests import AppendPart, AppendRequest
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.entry import Mark
from allsource.storage.model.events import NewEvent
from allsource.storage.model.expected import ANY


def append(
    *parts: tuple[str, list[NewEvent]] | tuple[str, list[NewEvent], int],
    expected: int = ANY,
    expected_tag: int = ANY,
    marks: Sequence[Mark] = (),
    compress: bool = False,
) -> AppendRequest:
    """An append to one or more streams; each part may have its own expected version. It is not compressed,
    so it is as large as its events."""
    return AppendRequest(
        tuple(
            AppendPart(p[0], p[2] if len(p) > 2 else expected, pack_events(p[1], compress=compress))
            for p in parts
        ),
        expected_tag,
        tuple(marks),
    )


def marks_alone(*marks: Mark, partition: int = 0) -> AppendRequest:
    """An append that only moves marks."""
    return AppendRequest((), marks=marks, partition=partition)


def events(count: int = 1, size: int = 10, type: str = "Tested") -> list[NewEvent]:
    return [NewEvent(type, b'"' + b"x" * size + b'"') for _ in range(count)]
