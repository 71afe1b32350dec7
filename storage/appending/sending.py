"""Sends an append to which a client or a repository adds something."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial

from allsource.storage.appending.causes import Send, is_in_handler
from allsource.storage.appending.outputs import append_output, is_output, send_repeating_timers
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.append import AppendRequest
from allsource.storage.model.append_context import NO_CONTEXT, AppendContext, with_context


def append_in_context(
    own: AppendRequest, current: AppendContext | None, send: Send, *, compress: bool
) -> Awaitable[AppendResult]:
    """Send an append that has a context or `is_output`. Even an empty context sets `compares_data`,
    because an earlier call may have had another one."""
    request = own
    if current is not None and (own.parts or own.timers):
        request = with_context(own, current, compress=compress)._replace(compares_data=True)
        if current != NO_CONTEXT and not request.parts and is_in_handler():
            # Another delivery may combine these timers with others.
            send = partial(send_repeating_timers, owed=(), send=send)
    return append_output(request, send, compress=compress) if is_output(request) else send(request)
