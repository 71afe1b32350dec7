"""The synchronous client, for scripts and threads.

One background thread runs an event loop for all callers, so calls from many threads share connections and
writes. Ctrl-C abandons a call, but an abandoned append may still commit.

Each method repeats the signature of `Client`'s, and a test compares them. Generated wrappers would hide
signatures and docstrings from editors.
"""

from __future__ import annotations

import ssl
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Iterator
from datetime import datetime
from types import TracebackType
from typing import Any, TypeVar

from allsource.client import arguments
from allsource.client.arguments import Consistency
from allsource.client.blocking_groups import BlockingConsumer, BlockingGroup, in_a_thread
from allsource.client.blocking_subscription import BlockingSubscription
from allsource.client.client import DEFAULT_BACKOFF, PACKED_PAGE_EVENTS, PAGE_EVENTS, Client
from allsource.client.consuming.options import Backoff, Poison, Table
from allsource.client.consuming.prefetch import PREFETCH_BYTES
from allsource.client.pages import PartitionEvents, StreamEvents, TagEvents
from allsource.cluster.protocol.requests import AppendResult, MarkState, PartitionPage
from allsource.config import compat
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.model.answers import PartitionStats, StreamInfo
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event, Events
from allsource.storage.model.expected import Expectation
from allsource.storage.model.retention import PolicyArguments, RetentionPolicy
from allsource.storage.subscriptions.subscription import OnDeleted, Start

_T = TypeVar("_T")
_H = TypeVar("_H", bound=Callable[..., Any])

_AT_ONCE = 1000
_STALL_S_MIN = 3.0
"""A busy loop may run no callback for a moment, so a shorter timeout does not make it count as blocked."""


class BlockingClient:
    """`Client` without `await`; takes the same arguments, and may be used from many threads.

    Use it as a context manager::

        with BlockingClient("127.0.0.1:7101", secret=secret) as client:
            client.append("account-1", NewEvent.json("Opened", {"owner": "Ada"}))
    """

    def __init__(
        self,
        addresses: str | Iterable[str],
        *,
        secret: str,
        cluster_id: str = "",
        name: str = "",
        timeout_s: float = 5.0,
        inflight_max: int = 4096,
        inflight_bytes_max: int = 64 << 20,
        compression: bool = True,
        tls: ssl.SSLContext | None = None,
        founding_id: str = "",
    ) -> None:
        self._client = Client(
            addresses,
            secret=secret,
            cluster_id=cluster_id,
            name=name,
            timeout_s=timeout_s,
            inflight_max=inflight_max,
            inflight_bytes_max=inflight_bytes_max,
            compression=compression,
            tls=tls,
            founding_id=founding_id,
        )
        self._thread = LoopThread(stall_s=max(timeout_s, _STALL_S_MIN))

    @classmethod
    def connect(
        cls,
        addresses: str | Iterable[str],
        *,
        secret: str,
        cluster_id: str = "",
        name: str = "",
        timeout_s: float = 5.0,
        inflight_max: int = 4096,
        inflight_bytes_max: int = 64 << 20,
        compression: bool = True,
        tls: ssl.SSLContext | None = None,
        founding_id: str = "",
    ) -> BlockingClient:
        """The same as `BlockingClient(...)`."""
        return cls(
            addresses,
            secret=secret,
            cluster_id=cluster_id,
            name=name,
            timeout_s=timeout_s,
            inflight_max=inflight_max,
            inflight_bytes_max=inflight_bytes_max,
            compression=compression,
            tls=tls,
            founding_id=founding_id,
        )

    def open(self) -> None:
        """Start the thread and connect; raises as `Client.open` does."""
        self._thread.start()
        try:
            self._wait(self._client.open())
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close every connection and stop the thread. It is safe to call twice, from a finalizer, and
        while other threads wait: their calls end as described in `Client.close`."""
        self._thread.stop(self._client.close)

    def __enter__(self) -> BlockingClient:
        self.open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @compat.hides("expected")
    def append(
        self,
        stream: str,
        events: Events,
        expected_version: Expectation = "any",
        *,
        expected_tag: int | None = None,
        marks: Iterable[tuple[str, int, int]] = (),
        timeout_s: float | None = None,
        expected: Expectation = compat.UNSET,
    ) -> AppendResult:
        """See `Client.append`."""
        if expected is not compat.UNSET:
            expected_version = arguments.deprecated_expected(expected, expected_version)
        return self._write(
            self._client.append(
                stream,
                events,
                expected_version,
                expected_tag=expected_tag,
                marks=marks,
                timeout_s=timeout_s,
            )
        )

    def append_many(
        self,
        parts: Iterable[tuple[str, Events, Expectation]],
        *,
        expected_tag: int | None = None,
        marks: Iterable[tuple[str, int, int]] = (),
        timestamp: datetime | None = None,
        timeout_s: float | None = None,
    ) -> AppendResult:
        """See `Client.append_many`."""
        return self._write(
            self._client.append_many(
                parts, expected_tag=expected_tag, marks=marks, timestamp=timestamp, timeout_s=timeout_s
            )
        )

    def move_marks(
        self,
        partition: int,
        marks: Iterable[tuple[str, int, int]],
        *,
        timeout_s: float | None = None,
    ) -> AppendResult:
        """See `Client.move_marks`."""
        return self._write(self._client.move_marks(partition, marks, timeout_s=timeout_s))

    def retention(self, *, timeout_s: float | None = None) -> list[RetentionPolicy]:
        """See `Client.retention`."""
        return self._wait(self._client.retention(timeout_s=timeout_s))

    def set_retention(
        self,
        policies: PolicyArguments,
        *,
        replacing: PolicyArguments | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """See `Client.set_retention`."""
        self._write(self._client.set_retention(policies, replacing=replacing, timeout_s=timeout_s))

    def is_retention_suspended(self, *, timeout_s: float | None = None) -> bool:
        """See `Client.is_retention_suspended`."""
        return self._wait(self._client.is_retention_suspended(timeout_s=timeout_s))

    def resume_retention(
        self, *, expected: PolicyArguments | None = None, timeout_s: float | None = None
    ) -> None:
        """See `Client.resume_retention`."""
        self._write(self._client.resume_retention(expected=expected, timeout_s=timeout_s))

    def truncate(
        self,
        stream: str,
        before: int,
        *,
        expected_version: Expectation = "any",
        timeout_s: float | None = None,
    ) -> AppendResult:
        """See `Client.truncate`."""
        return self._write(
            self._client.truncate(stream, before, expected_version=expected_version, timeout_s=timeout_s)
        )

    def delete(
        self,
        stream: str,
        *,
        forever: bool = False,
        expected_version: Expectation = "any",
        timeout_s: float | None = None,
    ) -> AppendResult:
        """See `Client.delete`."""
        return self._write(
            self._client.delete(
                stream, forever=forever, expected_version=expected_version, timeout_s=timeout_s
            )
        )

    def erase(
        self,
        stream: str,
        versions: Iterable[int] | None = None,
        *,
        expected_version: Expectation = "any",
        timeout_s: float | None = None,
    ) -> AppendResult:
        """See `Client.erase`."""
        return self._write(
            self._client.erase(stream, versions, expected_version=expected_version, timeout_s=timeout_s)
        )

    def read_stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        limit: int = 100,
        backward: bool = False,
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        as_of: datetime | None = None,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> StreamEvents:
        """See `Client.read_stream`."""
        return self._wait(
            self._client.read_stream(
                stream,
                from_version=from_version,
                limit=limit,
                backward=backward,
                types=types,
                not_types=not_types,
                as_of=as_of,
                consistency=consistency,
                token=token,
                timeout_s=timeout_s,
            )
        )

    def stream_info(
        self,
        stream: str,
        *,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> StreamInfo:
        """See `Client.stream_info`."""
        return self._wait(
            self._client.stream_info(stream, consistency=consistency, token=token, timeout_s=timeout_s)
        )

    def stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backward: bool = False,
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        as_of: datetime | None = None,
        consistency: Consistency = "linearizable",
        token: str = "",
        page: int = PAGE_EVENTS,
    ) -> Iterator[Event]:
        """See `Client.stream`."""
        return self._each(
            self._client.stream(
                stream,
                from_version=from_version,
                backward=backward,
                types=types,
                not_types=not_types,
                as_of=as_of,
                consistency=consistency,
                token=token,
                page=page,
            )
        )

    def read_partition(
        self,
        partition: int,
        *,
        from_position: int | None = None,
        limit: int = PAGE_EVENTS,
        backward: bool = False,
        prefix: str = "",
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        since: datetime | None = None,
        until: datetime | None = None,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> PartitionEvents:
        """See `Client.read_partition`."""
        return self._wait(
            self._client.read_partition(
                partition,
                from_position=from_position,
                limit=limit,
                backward=backward,
                prefix=prefix,
                types=types,
                not_types=not_types,
                since=since,
                until=until,
                consistency=consistency,
                token=token,
                timeout_s=timeout_s,
            )
        )

    def read_tag(
        self,
        tag: str,
        *,
        from_number: int | None = None,
        limit: int = 100,
        backward: bool = False,
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> TagEvents:
        """See `Client.read_tag`."""
        return self._wait(
            self._client.read_tag(
                tag,
                from_number=from_number,
                limit=limit,
                backward=backward,
                types=types,
                not_types=not_types,
                consistency=consistency,
                token=token,
                timeout_s=timeout_s,
            )
        )

    def read_mark(
        self,
        partition: int,
        name: str,
        *,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> MarkState:
        """See `Client.read_mark`."""
        return self._wait(
            self._client.read_mark(
                partition, name, consistency=consistency, token=token, timeout_s=timeout_s
            )
        )

    def scan(
        self,
        partitions: Iterable[int] | None = None,
        *,
        prefix: str = "",
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        since: datetime | None = None,
        until: datetime | None = None,
        consistency: Consistency = "linearizable",
        page: int = PAGE_EVENTS,
    ) -> Iterator[Event]:
        """See `Client.scan`."""
        return self._each(
            self._client.scan(
                partitions,
                prefix=prefix,
                types=types,
                not_types=not_types,
                since=since,
                until=until,
                consistency=consistency,
                page=page,
            )
        )

    def scan_pages(
        self,
        partitions: Iterable[int] | None = None,
        *,
        consistency: Consistency = "linearizable",
        page: int = PACKED_PAGE_EVENTS,
    ) -> Iterator[PartitionPage]:
        """See `Client.scan_pages`."""
        return self._each(self._client.scan_pages(partitions, consistency=consistency, page=page), 1)

    def list_streams(
        self,
        *,
        partition: int | None = None,
        prefix: str = "",
        after: str = "",
        limit: int | None = 1000,
        consistency: Consistency = "linearizable",
        timeout_s: float | None = None,
    ) -> list[StreamInfo]:
        """See `Client.list_streams`."""
        return self._wait(
            self._client.list_streams(
                partition=partition,
                prefix=prefix,
                after=after,
                limit=limit,
                consistency=consistency,
                timeout_s=timeout_s,
            )
        )

    def partition_stats(
        self,
        partition: int,
        *,
        consistency: Consistency = "linearizable",
        timeout_s: float | None = None,
    ) -> PartitionStats:
        """See `Client.partition_stats`."""
        return self._wait(
            self._client.partition_stats(partition, consistency=consistency, timeout_s=timeout_s)
        )

    def subscribe(
        self,
        *,
        stream: str | None = None,
        tag: str | None = None,
        partition: int | None = None,
        prefix: str | None = None,
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        after: str = "",
        start: Start = "beginning",
        on_deleted: OnDeleted = "skip",
        notices: bool = False,
    ) -> BlockingSubscription:
        """See `Client.subscribe`; used with `with` and `for`."""
        return BlockingSubscription(
            self._thread,
            self._client.subscribe(
                stream=stream,
                tag=tag,
                partition=partition,
                prefix=prefix,
                types=types,
                not_types=not_types,
                after=after,
                start=start,
                on_deleted=on_deleted,
                notices=notices,
            ),
        )

    def consumer(
        self,
        group: str,
        *,
        prefix: str | None = None,
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        start: Start = "beginning",
        concurrency: int = 1,
        batch: int = 0,
        retry: Backoff = DEFAULT_BACKOFF,
        poison: Poison = "stop",
        table: Table | None = None,
        on_deleted: OnDeleted = "skip",
        notices: bool = False,
        total_concurrency: int | None = None,
        prefetch_bytes: int = PREFETCH_BYTES,
    ) -> Callable[[_H], BlockingConsumer[_H]]:
        """See `Client.consumer`. The handler is a plain function that runs in threads, for several
        partitions at once. A `table` requires the asynchronous client."""
        if table is not None:
            raise InvalidRequest(
                "a table cannot be shared by handlers in threads: use `Client` for this consumer"
            )
        make = self._client.consumer(
            group,
            prefix=prefix,
            types=types,
            not_types=not_types,
            start=start,
            concurrency=concurrency,
            batch=batch,
            retry=retry,
            poison=poison,
            table=table,
            on_deleted=on_deleted,
            notices=notices,
            total_concurrency=total_concurrency,
            prefetch_bytes=prefetch_bytes,
        )
        return lambda handler: BlockingConsumer(self._thread, make(in_a_thread(handler)), handler)

    def group(self, name: str) -> BlockingGroup:
        """See `Client.group`."""
        return BlockingGroup(self._thread, self._client.group(name))

    def cluster(self, *, timeout_s: float | None = None) -> dict[str, Any]:
        """See `Client.cluster`."""
        return self._wait(self._client.cluster(timeout_s=timeout_s))

    def _wait(self, call: Coroutine[Any, Any, _T]) -> _T:
        return self._thread.request(call)

    def _write(self, call: Coroutine[Any, Any, _T]) -> _T:
        return self._thread.request(call, writes=True)

    def _each(self, found: AsyncGenerator[_T, None], at_once: int = _AT_ONCE) -> Iterator[_T]:
        return self._thread.each(found, at_once)
