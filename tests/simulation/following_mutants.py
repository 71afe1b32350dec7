"""Mutants of the code that serves subscribers (see `mutants`)."""

from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from allsource.cluster.protocol.requests import PartitionPage, ReadMark, ReadRequest
from allsource.cluster.shell.replica import Replica
from allsource.node.requests.context import ReadContext
from allsource.node.requests.read.long_polls import LongPolls
from allsource.node.requests.read.reads import Reads

_read = Reads._read
_local = Reads.local
_wait = LongPolls.wait


def _waits(request: ReadRequest) -> bool:
    return not isinstance(request, ReadMark) and request.waits


def _page_that_ends(page: Any, newest: int) -> Any:
    """The page, changed to claim that no events follow it up to this number, and that the log ends
    there."""
    if isinstance(page, PartitionPage):
        return page._replace(next_from=newest + 1, last_position=newest)
    if hasattr(page, "last_number"):
        return page._replace(next_from=0, last_number=newest)
    return page._replace(next_from=0, current_version=newest)


def _newest_of(page: Any) -> int:
    if isinstance(page, PartitionPage):
        return page.last_position
    return int(page.last_number if hasattr(page, "last_number") else page.current_version)


def _jump(self: Reads, request: ReadRequest, partition: int, bound: int, *rest: Any) -> Any:
    page = _read(self, request, partition, bound, *rest)
    return _page_that_ends(page, _newest_of(page)) if _waits(request) else page


def _tell_the_end_of_the_log(
    self: Reads, request: ReadRequest, partition: int, bound: int, *rest: Any
) -> Any:
    page = _read(self, request, partition, bound, *rest)
    if not _waits(request) or not bound or 0 < page.next_from <= _newest_of(page):
        return page
    return _page_that_ends(
        page, _newest_of(_read(self, request, partition, _received(self, partition), *rest))
    )


def _show_what_was_received(self: Reads, context: ReadContext) -> None:
    if context.waits:
        self._ready(context, _received(self, context.partition))
    else:
        _local(self, context)


def _received(self: Reads, partition: int) -> int:
    """The log index up to which this replica has entries, committed or not."""
    log: Any = self._pages._log
    return len(log._node.disk.view[partition].entries)


def _wait_without_a_look(
    self: LongPolls, context: ReadContext, bound: int, *, passed_over: bool = False
) -> None:
    with mock.patch.object(self._replica, "commit_index", return_value=bound):
        _wait(self, context, bound, passed_over=passed_over)


def _patched(owner: type, name: str, replacement: object) -> AbstractContextManager[object]:
    return mock.patch.object(owner, name, replacement)


FOLLOWING_MUTANTS = {
    "follow-jump": (
        "A span reaches to the end, whatever room its page had",
        lambda: _patched(Reads, "_read", _jump),
    ),
    "follow-uncommitted": (
        "Who follows sees what a replica has received",
        lambda: _patched(Reads, "local", _show_what_was_received),
    ),
    "follow-behind": (
        "A replica that is behind tells of an end that it has not reached",
        lambda: _patched(Reads, "_read", _tell_the_end_of_the_log),
    ),
    "follow-missed": (
        "What is committed between the read and the wait wakes nobody",
        lambda: _patched(LongPolls, "wait", _wait_without_a_look),
    ),
    "follow-cut-off": (
        "A replica that hears nothing keeps those who wait for news",
        lambda: _patched(Replica, "leader_commit", lambda _self, _partition: 0),
    ),
}
"""By name: what is broken, and how to break it temporarily. The theme `followed` targets these."""
