"""Serves the clients' moves and reads of the mark with the time of the last erasure by label (rule 158).

A move counts only for the streams that the erasure can have covered. A read returns the time for the
stream or prefix that it names, and shows a namespace's user no erasure outside its grants.
"""

import time
from collections.abc import Collection
from contextlib import suppress

from allsource.cluster.protocol.requests import AppendRequest, AppendResult, MarkState, ReadMark, Request
from allsource.node.admission.users import User
from allsource.node.requests.internal import SubmitSystem, call
from allsource.storage.model.appends.append_fields import UNDATED_US
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.model.deletion.label_erasures import WITHIN, LabelErasureTimes
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import MarkRefused


async def serve_label_request(
    submit: SubmitSystem, user: User, request: Request
) -> AppendResult | MarkState:
    """The result of an authorized request for which `is_label_request` holds."""
    if isinstance(request, ReadMark):
        newest, times = await _times(submit, request._replace(stream=""))
        names = _visible(user, request.stream)
        return (
            newest._replace(position=await times.within(names), generation=0, index=0) if names else newest
        )
    assert isinstance(request, AppendRequest)
    (asked, *within), may_date = request.marks, user.is_superuser or user.rights.delete_streams.covers_all()
    prefixes = _covered(user, [mark.name.removeprefix(WITHIN) for mark in within])
    while True:
        newest, times = await _times(submit, ReadMark(0, LABEL_ERASURE_MARK))
        # A client's slow clock must not date the erasure before a deletion, and each one has a new time.
        time_us = max(time.time_ns() // 1000, newest.position + 1, asked.position if may_date else 0)
        mark = Mark(
            LABEL_ERASURE_MARK, min(time_us, NUMBER_MAX), newest.generation + (time_us > NUMBER_MAX)
        )
        marks = await times.moves(mark, prefixes)
        with suppress(MarkRefused):  # another erasure was faster
            move = AppendRequest((), marks=marks, partition=0, timestamp_us=UNDATED_US)
            return await call(submit, move, AppendResult)


async def _times(submit: SubmitSystem, first: ReadMark) -> tuple[MarkState, LabelErasureTimes]:
    async def read(name: str) -> int:
        return (await call(submit, first._replace(name=name), MarkState)).position

    newest = await call(submit, first, MarkState)
    return newest, LabelErasureTimes(newest.position, read)


def _covered(user: User, asked: Collection[str]) -> Collection[str]:
    """The prefixes that the user's erasure counts for; empty for all streams. Without a namespace, a user
    who may read all streams has searched them all."""
    may_delete = user.rights.delete_streams
    if user.is_superuser or (user.erasure_scope is None and user.rights.read_streams.covers_all()):
        return asked
    if asked and all(map(may_delete.covers_all, asked)):
        return asked
    return *may_delete.whole, *may_delete.beginnings


def _visible(user: User, name: str) -> Collection[str]:
    """The prefixes for which the user gets the time; empty for all streams."""
    rights = user.rights
    granted = rights.read_streams, rights.append_streams, rights.delete_streams
    if not user.is_in_namespace or user.has("ops") or any(each.covers(name) for each in granted):
        return [name] if name else ()
    return [one for each in granted for one in (*each.whole, *each.beginnings)]
