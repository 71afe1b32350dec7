"""`BlockingAggregate` and `BlockingTyped`: commands without `await`, for Django, Flask and scripts.

They run the async classes' coroutines in the caller's thread, over a store whose calls block instead of
suspending. So `decide`, `evolve` and `metadata` can use thread-local state, such as Django's connections.
"""

from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import TYPE_CHECKING, Any, cast

from msgspec import UNSET, UnsetType

from allsource.common.blocking.forwarding import Blocking, parameters_of
from allsource.common.subscriptions.subscription import OnDeleted
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.expected import Expectation
from allsource.storage.model.labels import Match
from allsource.storage.model.reads.whole import ALL
from allsource.typed.aggregate import Aggregate, Loaded
from allsource.typed.codecs import Codec
from allsource.typed.commands import Key
from allsource.typed.registry import EventTypes, Recorded
from allsource.typed.runners import ThreadRunner
from allsource.typed.store import Typed
from allsource.typed.updates import ATTEMPTS, Decided

if TYPE_CHECKING:
    from allsource.typed.bases import Base


class _NeverSuspending:
    """A blocking store's methods as coroutine functions."""

    def __init__(self, store: Blocking) -> None:
        self._store = store

    def __reduce__(self) -> tuple[Any, ...]:
        """`pickle` would otherwise call `__getattr__` before there is a store."""
        return type(self), (self._store,)

    def __getattr__(self, name: str) -> Callable[..., Coroutine[Any, Any, Any]]:
        method = getattr(self._store, name)

        async def call(*arguments: Any, **options: Any) -> Any:
            return method(*arguments, **options)

        return call


def _completed[T](call: Coroutine[Any, Any, T]) -> T:
    try:
        call.send(None)
    except StopIteration as stop:
        return cast("T", stop.value)
    call.close()
    raise InvalidRequest("a blocking command cannot await: make `decide` a plain function")


class BlockingTyped[V]:
    """`Typed.update`, `append` and `read_stream` for a `BlockingClient` or a `BlockingRepository`. Many
    threads may use it."""

    def __init__(
        self,
        store: Blocking,
        types: EventTypes[V],
        *,
        metadata: Callable[[], Mapping[str, Any]] | None = None,
    ) -> None:
        """`types` and `metadata` are as in `Typed`."""
        if not isinstance(store, Blocking):
            raise InvalidRequest(
                f"store must be a BlockingClient or a BlockingRepository, not {describe_value(store)}"
            )
        self._target = Typed(cast("Base", _NeverSuspending(store)), types, metadata=metadata)
        self._target._runner = ThreadRunner(store)

    def update(
        self,
        stream: str,
        query: Match | Iterable[Match],
        decide: Callable[[list[V]], Decided[V]],
        *,
        last: int | None = None,
        key: Key | UnsetType | None = UNSET,
        fingerprint: str | bytes | None = None,
        attempts: int = ATTEMPTS,
    ) -> AppendResult | None:
        """See `Typed.update`. `decide` is a plain function, and runs in the caller's thread."""
        return _completed(
            self._target.update(
                stream, query, decide, last=last, key=key, fingerprint=fingerprint, attempts=attempts
            )
        )

    @parameters_of(Typed[Any].append)
    def append(self, *arguments: Any, **options: Any) -> AppendResult:
        """See `Typed.append`."""
        return _completed(self._target.append(*arguments, **options))

    def read_stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        limit: int | None = ALL,
        backward: bool = False,
    ) -> list[Recorded[V]]:
        """See `Typed.read_stream`."""
        return _completed(
            self._target.read_stream(stream, from_version=from_version, limit=limit, backward=backward)
        )


class BlockingAggregate[S, V]:
    """`Aggregate` for a `BlockingClient` or a `BlockingRepository`. Many threads may use it::

    accounts = BlockingAggregate(client, types, Account, Account.after)
    accounts.update("account-7", lambda account: account.withdraw(5), key=request_id)
    """

    def __init__(
        self,
        store: Blocking,
        types: EventTypes[V],
        state: type[S],
        evolve: Callable[[S, V], S],
        *,
        metadata: Callable[[], Mapping[str, Any]] | None = None,
        initial: Callable[[], S] | None = None,
        schema_version: int | None = None,
        every: int | None = None,
        codec: Codec[S] | None = None,
        on_deleted: OnDeleted = "raise",
    ) -> None:
        """`types` and `metadata` are as in `Typed`, and the other arguments as in `Aggregate`."""
        self._target = Aggregate(
            BlockingTyped(store, types, metadata=metadata)._target,
            state,
            evolve,
            initial=initial,
            schema_version=schema_version,
            every=every,
            codec=codec,
            on_deleted=on_deleted,
        )

    def load(self, stream: str) -> Loaded[S]:
        """See `Aggregate.load`."""
        return _completed(self._target.load(stream))

    def update(
        self,
        stream: str,
        decide: Callable[[S], Decided[V]],
        *,
        expected_version: Expectation = "any",
        key: Key | UnsetType | None = UNSET,
        fingerprint: str | bytes | None = None,
        attempts: int = ATTEMPTS,
    ) -> AppendResult | None:
        """See `Aggregate.update`. `decide` is a plain function, and runs in the caller's thread."""
        return _completed(
            self._target.update(
                stream,
                decide,
                expected_version=expected_version,
                key=key,
                fingerprint=fingerprint,
                attempts=attempts,
            )
        )

    def take(self, stream: str) -> Loaded[S]:
        """See `Aggregate.take`."""
        return _completed(self._target.take(stream))

    def delete(
        self, stream: str, *, forever: bool = False, expected_version: Expectation = "any"
    ) -> AppendResult:
        """See `Aggregate.delete`."""
        return _completed(self._target.delete(stream, forever=forever, expected_version=expected_version))

    def erase(
        self, stream: str, versions: Iterable[int] | None = None, *, expected_version: Expectation = "any"
    ) -> AppendResult:
        """See `Aggregate.erase`."""
        return _completed(self._target.erase(stream, versions, expected_version=expected_version))
