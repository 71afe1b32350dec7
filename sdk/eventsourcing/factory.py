"""`AllsourceFactory`: creates recorders from an application's settings."""

from collections.abc import Callable
from typing import Any
from urllib.parse import quote

from eventsourcing.application import AggregateNotFoundError
from eventsourcing.persistence import (
    AggregateRecorder,
    ApplicationRecorder,
    InfrastructureFactory,
    ProcessRecorder,
)
from eventsourcing.utils import Environment, resolve_topic

from allsource.common.subscriptions.subscription import check_on_deleted
from allsource.eventsourcing.async_recorders import AsyncAllsourceRecorder
from allsource.eventsourcing.context import EVENTS, SNAPSHOTS
from allsource.eventsourcing.dcb import AllsourceDCBRecorder
from allsource.eventsourcing.library import (
    DCBInfrastructureFactory,
    InfrastructureFactoryError,
    StaleAggregateError,
)
from allsource.eventsourcing.recorders import (
    AllsourceAggregateRecorder,
    AllsourceApplicationRecorder,
    AllsourceProcessRecorder,
    AllsourceRecorder,
    AllsourceSnapshotRecorder,
    AllsourceTrackingRecorder,
)
from allsource.eventsourcing.sharing import Lease
from allsource.repository import open_repository
from allsource.storage.model.answers import Removals
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.partition import check_tag

UNNAMED = "eventsourcing"
"""The context of a factory whose environment has no name."""
_CACHE_SIZE = "AGGREGATE_CACHE_MAXSIZE"

_LOAD = {"originator_id", "gt", "lte"}
_UPDATE = {"originator_id", "gt"}
_INTACT = Removals()


class CacheCheck:
    """Keeps the library's aggregate cache from serving an aggregate whose events were removed.

    The library updates a cached aggregate with the events after its version. A deletion adds no such event,
    and an aggregate that is created again reuses the versions. So each update also compares what has been
    removed from the stream with what had been when the aggregate was loaded. Only the application can evict
    an aggregate, so a difference is an error.

    The library has no hook for its cache. So this replaces `get`, the method of an application's event
    store, and recognizes the cache's two calls by their arguments.
    """

    def __init__(self, get: Callable[..., Any], recorder: AllsourceRecorder) -> None:
        self._get = get
        self._recorder = recorder
        self._loaded_with: dict[object, Removals] = {}
        """By aggregate id, for the aggregates that were loaded after a removal."""

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        aggregate = named.get("originator_id")
        if named.keys() == _LOAD and named["lte"] is None:
            removals = self._removals(aggregate)  # first, so that a concurrent removal counts as later
            events = self._get(*arguments, **named)
            if removals is not None and removals != _INTACT:
                self._loaded_with[aggregate] = removals
            return events
        events = self._get(*arguments, **named)
        if named.keys() == _UPDATE:
            self._check(aggregate)
        return events

    def _check(self, aggregate: object) -> None:
        removals = self._removals(aggregate)
        if removals is None:
            raise AggregateNotFoundError(f"Aggregate {aggregate!r} was deleted.")
        if removals != self._loaded_with.get(aggregate, _INTACT):
            raise StaleAggregateError(
                f"events of aggregate {aggregate!r} were removed after it was cached. Evict it with"
                " `repository.cache.get(id, evict=True)`, and load it again"
            )

    def _removals(self, aggregate: object) -> Removals | None:
        recorder = self._recorder
        return recorder.repository.call(recorder.context.sequences.removals, aggregate)


class AllsourceFactory(
    InfrastructureFactory[AllsourceTrackingRecorder], DCBInfrastructureFactory[AllsourceTrackingRecorder]
):
    """The library's infrastructure factory. Each setting may have the application's name as a prefix
    (``BANKACCOUNTS_ALLSOURCE_URL``):

    - ``ALLSOURCE_URL``: an address for `open_repository`;
    - ``ALLSOURCE_SECRET``: a cluster's client secret, if the address has none;
    - ``ALLSOURCE_ON_DELETED``: ``skip`` lets the application's followers pass over truncated events.

    Nothing is opened until a recorder is used.
    """

    ALLSOURCE_URL = "ALLSOURCE_URL"
    ALLSOURCE_SECRET = "ALLSOURCE_SECRET"
    ALLSOURCE_ON_DELETED = "ALLSOURCE_ON_DELETED"

    def __init__(self, env: Environment | Any) -> None:
        """Raises `InfrastructureFactoryError` for invalid settings."""
        super().__init__(env)
        self.context = self.env.name or UNNAMED
        address = self._address()
        on_deleted: Any = self.env.get(self.ALLSOURCE_ON_DELETED) or "raise"
        try:
            check_on_deleted(on_deleted)
            check_tag(self.context)
            open_repository(address)
        except InvalidRequest as error:
            raise InfrastructureFactoryError(error.message) from error
        self.repository = Lease(address, on_deleted)

    def _address(self) -> str:
        address = self.env.get(self.ALLSOURCE_URL)
        if not address:
            keys = " or ".join(self.env.create_keys(self.ALLSOURCE_URL))
            raise InfrastructureFactoryError(
                f"set {keys} to where the events are: memory://, rocksdb:///absolute/path, "
                "postgresql://user:password@host/database or allsource://host:port"
            )
        return with_secret(address, self.env.get(self.ALLSOURCE_SECRET))

    def aggregate_recorder(self, purpose: str = EVENTS) -> AggregateRecorder:
        """For the events of a purpose: "events", "snapshots", or another one."""
        cls = AllsourceSnapshotRecorder if purpose == SNAPSHOTS else AllsourceAggregateRecorder
        return cls(self.repository, self.context, purpose)

    def application_recorder(self) -> ApplicationRecorder:
        """``APPLICATION_RECORDER_TOPIC`` names another class."""
        return self._made(AllsourceApplicationRecorder, self.APPLICATION_RECORDER_TOPIC)

    def tracking_recorder(
        self, tracking_recorder_class: type[AllsourceTrackingRecorder] | None = None
    ) -> AllsourceTrackingRecorder:
        """``TRACKING_RECORDER_TOPIC`` names another class, if none is given."""
        return self._made(AllsourceTrackingRecorder, self.TRACKING_RECORDER_TOPIC, tracking_recorder_class)

    def process_recorder(self) -> ProcessRecorder:
        """``PROCESS_RECORDER_TOPIC`` names another class."""
        return self._made(AllsourceProcessRecorder, self.PROCESS_RECORDER_TOPIC)

    def dcb_recorder(self) -> AllsourceDCBRecorder:
        """For an application with dynamic consistency boundaries."""
        return AllsourceDCBRecorder(self.repository, self.context)

    def event_store(self, *arguments: Any, **named: Any) -> Any:
        """The library's event store, with a `CacheCheck` if the application caches aggregates."""
        store: Any = super().event_store(*arguments, **named)
        if self.env.get(_CACHE_SIZE) and isinstance(store.recorder, AllsourceApplicationRecorder):
            store.get = CacheCheck(store.get, store.recorder)
        return store

    def async_recorder[AsyncRecorder: AsyncAllsourceRecorder](
        self, kind: type[AsyncRecorder], purpose: str = EVENTS
    ) -> AsyncRecorder:
        """A recorder for asyncio, of one of the classes in `async_recorders` or of your own."""
        return kind(self.repository, self.context, purpose)

    def _made[Recorder: AllsourceRecorder](
        self, base: type[Recorder], key: str, wanted: type[Recorder] | None = None
    ) -> Recorder:
        if wanted is None:
            topic = self.env.get(key)
            wanted = resolve_topic(topic) if topic else base
        if not issubclass(wanted, base):
            raise InfrastructureFactoryError(f"{wanted.__qualname__} must derive from {base.__qualname__}")
        return wanted(self.repository, self.context)

    def close(self) -> None:
        """Close the recorders of this factory."""
        self.repository.close()


def with_secret(address: str, secret: str | None) -> str:
    """Add the secret to a cluster address that has none. Other addresses are returned unchanged."""
    place, _, options = address.partition("?")
    has_one = any(option.startswith("secret=") for option in options.split("&"))
    if not secret or has_one or not place.lower().startswith("allsource:"):
        return address
    return f"{place}?{options}{'&' if options else ''}secret={quote(secret, safe='')}"
