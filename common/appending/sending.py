"""Sends an append to which a client or a repository adds something."""

from collections.abc import Awaitable
from functools import partial

from allsource.common.appending.causes import Send, is_in_handler
from allsource.common.appending.contexts import check_decided
from allsource.common.appending.outputs import append_output, is_output, send_repeating_timers
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.appends.append_context import (
    NO_CONTEXT,
    AppendContext,
    is_for_system,
    with_context,
)
from allsource.storage.model.timer_rules.timer_changes import request_key


def append_in_context(
    own: AppendRequest, current: AppendContext | None, send: Send, *, compress: bool
) -> Awaitable[AppendResult]:
    """Send an append that has a context or `is_output`. For events, even an empty context sets
    `compares_data`, because an earlier call may have had another one. Timers alone have no stored id, and
    other metadata of their own makes them a new append, so they get `own_key` instead."""
    request = own
    if current is not None and (own.parts or own.timers):
        if not is_for_system(own):
            check_decided(current)
        request = with_context(own, current, compress=compress)
        if own.parts:
            request = request._replace(compares_data=True)
        elif request is not own and (key := request_key(own)) != request_key(request):
            request = request._replace(own_key=key)
        if current != NO_CONTEXT and not request.parts and is_in_handler():
            # The stored record of an earlier delivery may lack an `own_key`.
            send = partial(send_repeating_timers, owed=(), send=send)
    return append_output(request, send, compress=compress) if is_output(request) else send(request)
