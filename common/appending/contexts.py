"""`context`: metadata and labels for all appends of a block of code (`model.appends.append_context`).

Blocks do not always end in the reverse order of their start, or where they started. A web framework can
leave one in another task, and the garbage collector closes a generator in whatever code is running. So a
context lists its blocks, and the end of a block changes only a context that lists it.

A context also outlives its block, in the tasks and callbacks that have copied it. Such a task may finish
the block's work, and then an erasure needs its labels. It may also be a connection's next request, which
uvicorn starts from such a callback, and then they are another customer's. Nothing tells the two apart. So
a new block inherits only from blocks that are open, and `check_decided` refuses an append that would get
something from an ended block, or silently be left without labels. `ContextMiddleware` does tell them apart,
so a block within one of its requests covers its tasks until that request ends.
"""

import inspect
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import wraps
from types import TracebackType
from typing import Any, NamedTuple, cast

from allsource.storage.model.appends.append_context import NO_CONTEXT, AppendContext, context_of
from allsource.storage.model.arguments import describe_value, flag
from allsource.storage.model.errors import InvalidRequest

CONTEXT: ContextVar[AppendContext | None] = ContextVar("allsource.context", default=None)
"""A handler always has one, if only an empty one: an earlier delivery may have had another."""

_GENERATOR_FLAGS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


def context(
    *, metadata: Mapping[str, Any] | None = None, labels: Iterable[str] = (), inherit: bool | None = None
) -> ContextBlock:
    """Give every append, timer and outbox row in a `with` block this metadata and these labels::

        with allsource.context(metadata={"actor": "ada"}, labels=["customer:7"]):
            await client.append("order-1", NewEvent.json("OrderPlaced"))

    While it is open, it also covers the tasks that the block starts, but a thread only through
    `contextvars.copy_context`. An event's own keys take precedence. Metadata that is not a JSON object
    stays as it is.

    A block adds to the open blocks around it. With `inherit=False` it ignores them. With `inherit=True` it
    also adds to an ended block that has started its task. Without one of these, an append in a task that
    has outlived its block raises `InvalidRequest`, unless a new block replaces the ended one's labels.

    As a decorator, it covers each call of a function or an `async def`.

    Raises `InvalidRequest`, also if it decorates a generator function.
    """
    if metadata is not None and not isinstance(metadata, Mapping):
        raise InvalidRequest(f"metadata must be a dict, not {describe_value(metadata)}")
    if metadata and "schema_version" in metadata:
        raise InvalidRequest("metadata must not hold 'schema_version': it belongs to each event's data")
    own = context_of(metadata or {}, labels)
    return ContextBlock(own, None if inherit is None else flag("inherit", inherit))


class _Layer(NamedTuple):
    """A block with the whole context inside it. A handler's context has no block."""

    block: ContextBlock | None
    inside: AppendContext
    needs: tuple[ContextBlock, ...] = ()
    """The blocks that must be open for an append: those that have added something to `inside`, unless a
    later one has asked for it."""


class _Entered(AppendContext):
    """A context that a block has set, or that was derived from one."""

    blocks: tuple[ContextBlock, ...] = ()
    """That block and those that were open around it, the outermost first."""
    layers: tuple[_Layer, ...] = ()
    """That block and the open ones from which it has inherited, the outermost first."""
    dropped: tuple[str, ...] = ()
    """The labels of an ended block, if no later block has kept, declined or replaced them."""


def check_decided(current: AppendContext | None) -> None:
    """Raise `InvalidRequest` if the context of an append depends on a block that has ended."""
    if isinstance(current, _Entered) and (
        current.dropped or not all(block._covers_tasks for block in current.layers[-1].needs)
    ):
        raise InvalidRequest(
            "this code has the labels or metadata of an `allsource.context` block that has ended, so"
            " nothing was appended. If it continues that block's work, run it in"
            " `allsource.context(inherit=True)`; if not, pass `inherit=False`. If it is another web request"
            " on the same connection, add `allsource.ContextMiddleware` to the application",
            reason="context_ended",
        )


def derived(inside: AppendContext, outer: AppendContext | None) -> AppendContext:
    """`inside`, which has all of `outer`, as a context that needs the same blocks to be open."""
    if not isinstance(outer, _Entered):
        return inside
    entered = _Entered(*inside)
    entered.layers, entered.dropped = (_Layer(None, inside, outer.layers[-1].needs),), outer.dropped
    return entered


def _open_layers(current: AppendContext | None) -> tuple[_Layer, ...]:
    if not isinstance(current, _Entered):
        return () if current is None else (_Layer(None, current),)
    return tuple(layer for layer in current.layers if layer.block is None or layer.block._covers_tasks)


def _blocks_of(current: AppendContext | None) -> tuple[ContextBlock, ...]:
    return current.blocks if isinstance(current, _Entered) else ()


class _Request:
    is_running = True


_REQUEST: ContextVar[_Request | None] = ContextVar("allsource_request", default=None)


@contextmanager
def own_request() -> Iterator[None]:
    """Run a web request without an outer context. All blocks that its tasks see are then its own."""
    token = _REQUEST.set(request := _Request())
    try:
        with only(None):
            yield
    finally:
        request.is_running = False
        with suppress(ValueError):  # as in `only`
            _REQUEST.reset(token)


class ContextBlock:
    """The result of `context`: a context manager for one `with` block, and a decorator."""

    def __init__(self, own: AppendContext, inherit: bool | None) -> None:
        self._own, self._inherit = own, inherit
        self._was_entered = self._is_open = self._is_in_generator = False
        self._before: AppendContext | None = None
        self._request: _Request | None = None

    @property
    def _covers_tasks(self) -> bool:
        return self._is_open or (self._request is not None and self._request.is_running)

    def __enter__(self) -> None:
        if self._was_entered:
            raise InvalidRequest("a context is entered once: call `allsource.context` for each block")
        self._was_entered = self._is_open = True
        self._is_in_generator = bool(sys._getframe(1).f_code.co_flags & _GENERATOR_FLAGS)
        self._before = before = CONTEXT.get()
        self._request = _REQUEST.get()
        layers = () if self._inherit is False else _open_layers(before)
        outer = layers[-1] if layers and not self._inherit else _Layer(None, NO_CONTEXT)
        whole = before or NO_CONTEXT
        if isinstance(before, _Entered) and before.dropped:
            whole = AppendContext(labels=before.dropped).within(before)
        inside = self._own.keeping_cause_of(whole if self._inherit else outer.inside)
        if inside == self._own:  # it has taken nothing from other blocks
            outer = _Layer(None, NO_CONTEXT)
        needs = outer.needs if inside == outer.inside else (*outer.needs, self)
        entered = _Entered(*inside)
        entered.layers = (*layers, _Layer(self, inside, needs))
        if self._inherit is None and not self._own.labels:
            entered.dropped = tuple([label for label in whole.labels if label not in inside.labels])
        entered.blocks = (*(block for block in _blocks_of(before) if block._is_open), self)
        CONTEXT.set(entered)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        blocks = _blocks_of(CONTEXT.get()) if self._is_open else ()
        before, self._before, self._is_open = self._before, None, False
        if self not in blocks:
            return
        # A later block is still in force. If a generator ends inside its caller's block, that block goes
        # on. Any other one belongs to a suspended generator, and must not outlast this block.
        for later in blocks[blocks.index(self) + 1 :]:
            if kind is GeneratorExit or (self._is_in_generator and not later._is_in_generator):
                later._before = before
                return
        CONTEXT.set(before)

    def __call__[F: Callable[..., Any]](self, function: F) -> F:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise InvalidRequest(
                f"a context cannot decorate {describe_value(function)}, because a generator runs after its"
                " call has returned: use `with` in the generator, or around the loop that reads it"
            )

        async def awaiting(call: Awaitable[Any]) -> Any:
            with ContextBlock(self._own, self._inherit):
                return await call

        async def call_async(*arguments: Any, **options: Any) -> Any:
            return await awaiting(function(*arguments, **options))

        def call(*arguments: Any, **options: Any) -> Any:
            with ContextBlock(self._own, self._inherit):
                result = function(*arguments, **options)
            # Another decorator can hide an `async def` behind a plain function.
            return awaiting(result) if inspect.iscoroutine(result) else result

        return cast(F, wraps(function)(call_async if inspect.iscoroutinefunction(function) else call))


@contextmanager
def only(wanted: AppendContext | None) -> Iterator[None]:
    """Replace the context, for a block that stays in one task."""
    token = CONTEXT.set(wanted)
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector closes an abandoned coroutine in other code
            CONTEXT.reset(token)
