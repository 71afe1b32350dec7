"""`context`: metadata and labels for all appends of a block of code (`storage.model.append_context`)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any

from allsource.storage.model.append_context import (
    AppendContext,
    context_of,
)
from allsource.storage.model.arguments import describe_value, flag
from allsource.storage.model.errors import (
    InvalidRequest,
)

CONTEXT: ContextVar[AppendContext | None] = ContextVar("allsource.context", default=None)
"""A handler always has one, if only an empty one: an earlier delivery may have had another."""


def context(
    *, metadata: Mapping[str, Any] | None = None, labels: Iterable[str] = (), inherit: bool = True
) -> AbstractContextManager[None]:
    """Give every append, timer and outbox row in a `with` block this metadata and these labels::

        with allsource.context(metadata={"actor": "ada"}, labels=["customer:7"]):
            await client.append("order-1", NewEvent.json("OrderPlaced"))

    It also covers the tasks that the block starts. An inner block adds to an outer one, and an event's own
    keys take precedence. Metadata that is no JSON object stays as it is. With `inherit=False`, the block
    ignores any outer one: a web server can start a request in the context of the one before.

    Raises `InvalidRequest`.
    """
    if metadata is not None and not isinstance(metadata, Mapping):
        raise InvalidRequest(f"metadata must be a dict, not {describe_value(metadata)}")
    if metadata and "schema_version" in metadata:
        raise InvalidRequest("metadata must not hold 'schema_version': it belongs to each event's data")
    return _entering(context_of(metadata or {}, labels), inherit=flag("inherit", inherit))


@contextmanager
def _entering(inner: AppendContext, *, inherit: bool) -> Iterator[None]:
    with only(inner.keeping_cause_of(CONTEXT.get()) if inherit else inner):
        yield


@contextmanager
def only(wanted: AppendContext | None) -> Iterator[None]:
    """Replace the context. It uses no token, because a web framework can leave a block in another task."""
    before = CONTEXT.get()
    CONTEXT.set(wanted)
    try:
        yield
    finally:
        CONTEXT.set(before)
