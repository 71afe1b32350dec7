"""`Aggregate`: loads the state that a stream's events fold to, and runs commands on it."""

from collections.abc import Awaitable, Callable, Iterable

from msgspec import UNSET, UnsetType

from allsource.common.subscriptions.subscription import OnDeleted, check_on_deleted
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.arguments import whole_number
from allsource.storage.model.errors import EventsDeleted, InvalidRequest, WrongExpectedVersion
from allsource.storage.model.expected import Expectation, is_met, parse_expected, show_expected
from allsource.storage.model.partition import check_stream_id
from allsource.storage.model.stream_names.snapshots import SNAPSHOT as SNAPSHOT
from allsource.typed.codecs import Codec
from allsource.typed.commands import Key, Repeated
from allsource.typed.loading import EVERY, Loader
from allsource.typed.loading import Loaded as Loaded
from allsource.typed.registry import UnreadableEvent
from allsource.typed.snapshot_store import SnapshotStore
from allsource.typed.states import StateCodec
from allsource.typed.store import Typed
from allsource.typed.updates import ATTEMPTS, Decide, Decision, update


class Aggregate[S, V]:
    """States of one class, each the fold of a stream's events::

        accounts = Aggregate(events, Account, Account.after)  # Account() is the state without events
        await accounts.update("account-7", lambda account: account.withdraw(5))

    It keeps no state of a stream in memory, and may be used by many tasks.
    """

    def __init__(
        self,
        events: Typed[V],
        state: type[S],
        evolve: Callable[[S, V], S],
        *,
        initial: Callable[[], S] | None = None,
        schema_version: int | None = None,
        every: int | None = None,
        codec: Codec[S] | None = None,
        on_deleted: OnDeleted = "raise",
    ) -> None:
        """`evolve` returns the state after one more event. `initial` creates the empty state; the default
        is the class itself. With `on_deleted="skip"`, the state of a truncated stream is the fold of its
        remaining events.

        `schema_version` turns snapshots on, and names the code that they were taken with. Raise it when
        `evolve` or `initial` changes, and give each aggregate of one class its own. A change of the class's
        fields needs nothing. `every`: take a snapshot when this many events (100) follow the newest one; 0
        leaves it to `take`. `codec`: as for an event class. Both need a `schema_version`."""
        check_on_deleted(on_deleted)
        self._events, initial = events, initial or state
        self._snapshots: SnapshotStore[S] | None = None
        if every is not None:
            whole_number("every", every, 0)
        if schema_version is not None:
            whole_number("schema_version", schema_version)
            self._snapshots = SnapshotStore(
                events.base, StateCodec(state, initial, codec), schema_version, evolve
            )
        elif every or codec is not None:
            raise _needs_version("every" if every else "codec")
        self._loader = Loader(
            events,
            self._snapshots,
            initial,
            evolve,
            EVERY if every is None else every,
            folds_truncated=on_deleted == "skip",
        )

    async def load(self, stream: str) -> Loaded[S]:
        """Return the current state. A stream that does not exist, or is deleted, has the initial state at
        version 0.

        A snapshot that is due is taken before this returns. A failure to read or store one is only logged.
        Raises `UnreadableEvent`, `EventsDeleted` for a truncated stream, and the errors of reading it.
        """
        return await self._loader.load(stream)

    async def update(
        self,
        stream: str,
        decide: Decide[S, V],
        *,
        expected_version: Expectation = "any",
        key: Key | UnsetType | None = UNSET,
        fingerprint: str | bytes | None = None,
        attempts: int = ATTEMPTS,
    ) -> AppendResult | None:
        """Load the state, pass it to `decide`, and append the result unless the stream has changed
        meanwhile. Otherwise start again, so `decide` must have no side effects. The commands of one client
        or repository on one stream wait for each other.

        `decide`, which may be async, returns one value, a list, or a `Decision`. If it returns None or an
        empty list, nothing is appended and the result is None. Its exceptions end the call. The last of
        `attempts` conflicts raises `WrongExpectedVersion`, and so does a stream that does not have the
        `expected_version`.

        If a call with this `key` has succeeded on the stream, the result is that call's, None or with
        `duplicate` set, and nothing is decided or checked. Of the calls without events, a stream remembers
        the last 256. If both calls have a `fingerprint`, such as the request's body, and the two differ, it
        raises `KeyReused`. With a key, an append with an unknown outcome is repeated up to `attempts`
        times. Without one, it raises `OutcomeUnknown` at once. None and an empty text are no key. A
        `fingerprint` without the argument `key` raises `InvalidRequest`.
        """
        check_stream_id(stream)
        expected, events = parse_expected(expected_version), self._events
        command = events._command(stream, key, fingerprint, attempts)

        async def load() -> Loaded[S] | Repeated:
            try:
                loaded = await self._loader.load(stream)
            except UnreadableEvent, EventsDeleted:  # the key's events may be erased or deleted
                if command and (earlier := await command.earlier()):
                    return earlier
                raise
            # After the load, because the state must not include this command's events.
            if command and (earlier := await command.earlier()):
                return earlier
            if not is_met(expected, loaded.version):
                raise WrongExpectedVersion(stream, show_expected(expected), loaded.version)
            return loaded

        def store(decision: Decision[V], version: int) -> Awaitable[AppendResult | None]:
            return events._store(stream, decision, command, expected_version=version)

        return await update(events.base, events._runner, stream, load, decide, store, attempts)

    async def take(self, stream: str) -> Loaded[S]:
        """Like `load`, but always take a snapshot, unless the newest one has this version. Raises
        `NotFound` if the stream does not exist, `InvalidRequest` without a `schema_version` or if the state
        would not come back equal, and the errors of an append. Any other difference is only logged."""
        if self._snapshots is None:
            raise _needs_version("take")
        return await self._loader.take(stream)

    # -- removing

    async def delete(
        self, stream: str, *, forever: bool = False, expected_version: Expectation = "any"
    ) -> AppendResult:
        """Delete the stream, as `Client.delete` does. The store removes its snapshots."""
        return await self._events.base.delete(stream, forever=forever, expected_version=expected_version)

    async def erase(
        self, stream: str, versions: Iterable[int] | None = None, *, expected_version: Expectation = "any"
    ) -> AppendResult:
        """Erase these events of the stream, or all, as `Client.erase` does."""
        return await self._events.base.erase(stream, versions, expected_version=expected_version)

    def stream_of(self, stream: str) -> str:
        """The stream that has the snapshots of this one. It changes once the user's grants have required
        the scoped name."""
        if self._snapshots is None:
            raise _needs_version("stream_of")
        return self._snapshots.stream_of(stream)


def _needs_version(subject: str) -> InvalidRequest:
    return InvalidRequest(
        f"`{subject}` needs snapshots, and an aggregate without a schema_version has none. Pass"
        " schema_version=1, and raise it whenever `evolve` or `initial` changes"
    )


Snapshots = Aggregate
"""A synonym of `Aggregate`."""
