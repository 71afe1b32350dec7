"""The part of the repository contract that a client and the blocking forms pass too: the calls that all of
them offer take the same arguments, with the same meaning.

Each test has a tag and a prefix of its own, so the tests can share a store.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import product
from typing import Any
from uuid import uuid4

import pytest

from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.errors import (
    EventsDeleted,
    HistoryChanged,
    InvalidRequest,
    MarkRefused,
    NotFound,
    OutcomeUnknown,
    StreamDeleted,
    Unavailable,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.partition import partition_of
from tests.storage.ordering_contract import OrderingContract
from tests.storage.repository_backend import new
from tests.storage.timer_contract import TimerContract
from tests.waiting import DEADLINE_S

TYPE_FILTERS = [
    {},
    {"types": ()},
    {"types": None},
    {"not_types": []},
    {"not_types": None},
    {"types": ["Red"]},
    {"types": {"Red", "Blue"}},
    {"types": ["Black"]},
    {"not_types": ["Red"]},
    {"types": ("Red", "Blue"), "not_types": ["Blue"]},
]


class Awaited:
    """A blocking client or repository with the calling convention of an asynchronous one."""

    def __init__(self, blocking: object) -> None:
        self._blocking = blocking

    def __getattr__(self, name: str) -> Any:
        call = getattr(self._blocking, name)
        if name in ("stream", "scan", "scan_timers", "subscribe"):
            return lambda *arguments, **options: _Iteration(call(*arguments, **options))
        return partial(asyncio.to_thread, call)


class _Iteration:
    def __init__(self, source: Any) -> None:
        self._source = source
        self._events: Iterator[Event] = iter(source)

    async def __aenter__(self) -> _Iteration:
        self._source.__enter__()
        return self

    async def __aexit__(self, *error: object) -> None:
        self._source.close()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._source, name)

    def __aiter__(self) -> _Iteration:
        return self

    async def __anext__(self) -> Event:
        if event := next(self._events, None):
            return event
        raise StopAsyncIteration


class Names:
    """Two streams of one partition, which no other test uses."""

    def __init__(self) -> None:
        self.tag = uuid4().hex
        self.prefix = f"{{{self.tag}}}"
        self.a, self.b = f"{self.prefix}a", f"{self.prefix}b"
        self.partition = partition_of(self.a)


async def listed(read: Any) -> list[Event]:
    """The events of an iterator, of a client's page or of a repository's list."""
    if hasattr(read, "__aiter__"):
        return [event async for event in read]
    page = await read
    return page if isinstance(page, list) else page.events


async def versions(read: Any) -> list[int]:
    return [event.version for event in await listed(read)]


async def fill(api: Any, names: Names) -> list[Event]:
    """Append twelve events of three types to both streams, and return them by position."""
    for stream in (names.a, names.b, names.a, names.b):
        await api.append(stream, [NewEvent.json(colour) for colour in ("Red", "Blue", "Green")])
    stored = await listed(api.read_tag(names.tag))
    assert len(stored) == 12
    return stored


def matching(events: list[Event], types: Any = (), not_types: Any = ()) -> list[Event]:
    return [
        event
        for event in events
        if (not types or event.type in types) and event.type not in (not_types or ())
    ]


class CallsContract(OrderingContract, TimerContract):
    """A part of `RepositoryContract`. A class for a client or a blocking form overrides `api`."""

    @pytest.fixture
    def api(self, events: Any) -> Any:
        return events

    @pytest.fixture
    def names(self) -> Names:
        return Names()

    # -- writing

    async def test_writes_take_their_arguments_by_name(self, api: Any, names: Names) -> None:
        a, b, partition, timeout = names.a, names.b, names.partition, {"timeout_s": DEADLINE_S}
        first = await api.append(stream=a, events=new(3), expected_version="no_stream", **timeout)
        assert first.streams == ((a, 1, 3),)
        await api.append(a, events=new()[0], expected_tag=3, marks=[(a, 1, 0)])
        parts = iter([(a, new(), 4), (b, new(2), "no_stream")])
        several = await api.append_many(parts=parts, expected_tag=4, marks=[(a, 2, 0)], **timeout)
        assert several.streams == ((a, 5, 5), (b, 1, 2))
        await api.move_marks(partition=partition, marks=[(a, 3, 0)], **timeout)
        assert (await api.read_mark(partition=partition, name=a)).position == 3
        assert (await api.read_mark(partition, b)).position == 0

        await api.truncate(stream=a, before=3, expected_version=5, **timeout)
        await api.erase(stream=a, versions=[4], expected_version=5, **timeout)
        left = await listed(api.read_stream(stream=a))
        assert [(event.version, event.erased) for event in left] == [(3, False), (4, True), (5, False)]
        await api.delete(stream=b, forever=True, expected_version=2, **timeout)
        with pytest.raises(StreamDeleted):
            await api.stream_info(stream=b)

    async def test_a_failed_expectation_writes_nothing(self, api: Any, names: Names) -> None:
        a = names.a
        await api.append(a, new(), marks=[(a, 5, 0)])
        for error, write in (
            (WrongExpectedVersion, lambda: api.append(a, new(), 7)),
            (WrongExpectedVersion, lambda: api.truncate(a, 2, expected_version=7)),
            (WrongExpectedTag, lambda: api.append(a, new(), expected_tag=7)),
            (MarkRefused, lambda: api.append(a, new(), marks=[(a, 4, 0)])),
            (NotFound, lambda: api.delete(names.b)),
        ):
            with pytest.raises(error):
                await write()
        assert await versions(api.stream(a)) == [1]

    async def test_an_append_can_bring_its_timestamp(self, api: Any, names: Names) -> None:
        await api.append(names.a, new())
        [first] = await listed(api.stream(names.a))
        for wrong in (first.timestamp - timedelta(seconds=1), first.timestamp + timedelta(days=1)):
            with pytest.raises(InvalidRequest) as caught:
                await api.append_many([(names.a, new(), 1)], timestamp=wrong)
            assert caught.value.details["reason"] == "time_out_of_order"
        await api.append_many([(names.a, new(), 1)], timestamp=first.timestamp)
        assert [event.timestamp for event in await listed(api.stream(names.a))] == [first.timestamp] * 2

    async def test_replacing_policies_detects_a_lost_update(self, api: Any, names: Names) -> None:
        mine, theirs = ([RetentionPolicy(names.prefix, max_count=count)] for count in (1, 2))
        before = await api.retention(timeout_s=DEADLINE_S)
        await api.set_retention(policies=theirs, replacing=before, timeout_s=DEADLINE_S)
        with pytest.raises(WrongExpectedVersion):
            await api.set_retention(mine, replacing=before)
        assert await api.retention() == theirs
        await api.set_retention(before, replacing=theirs)
        assert await api.retention() == before

    async def test_a_policy_is_replaced_only_if_the_call_names_it(self, api: Any, names: Names) -> None:
        before = await api.retention()
        long, short = (RetentionPolicy(names.prefix, max_age=age) for age in ("3650d", "3649d"))
        other = RetentionPolicy(f"{names.prefix}other", max_count=1)
        for _ in range(2):  # as at each start of a program
            await api.set_retention([*before, long])
        for policies in ([*before, other], [*before, short], []):
            with pytest.raises(InvalidRequest, match="replacing="):
                await api.set_retention(policies)
        await api.set_retention([*before, long, other])
        for _ in range(2):
            await api.set_retention(before, replacing=[other, long, *before])
        assert await api.retention() == before

    async def test_a_prefix_that_is_written_like_a_grant_is_refused(self, api: Any, names: Names) -> None:
        pattern, stream = f"{names.prefix}*", f"{names.prefix}*x"
        await api.append(stream, new())
        with pytest.raises(InvalidRequest, match="wildcard"):
            await api.set_retention([*await api.retention(), RetentionPolicy(pattern, max_age="1d")])
        with pytest.raises(InvalidRequest, match="wildcard"):
            await api.list_streams(prefix=pattern)
        with pytest.raises(InvalidRequest, match="wildcard"):
            await api.read_partition(0, prefix=pattern)
        with pytest.raises(InvalidRequest, match="wildcard"):
            api.subscribe(prefix=["a", pattern])
        assert [info.stream for info in await api.list_streams(prefix=stream)] == [stream]

    async def test_a_write_that_times_out_can_be_repeated(self, api: Any, names: Names) -> None:
        sent = new(2)
        with suppress(OutcomeUnknown, Unavailable):
            await api.append(names.a, sent, "no_stream", timeout_s=1e-6)
        await api.append(names.a, sent, "no_stream")
        assert await versions(api.stream(names.a)) == [1, 2]

    # -- reading

    async def test_several_prefixes_select_each_event_once(self, api: Any, names: Names) -> None:
        other, partition = f"x{names.prefix}", names.partition
        await fill(api, names)
        for stream in (other, names.a):
            await api.append(stream, NewEvent.json("Red"))
        stored = await listed(api.read_tag(names.tag))
        for prefixes in ([other, names.b], [names.a, names.prefix, names.a], [names.a, f"{names.b}%"]):
            wanted = [event for event in stored if event.stream.startswith(tuple(prefixes))]
            read = api.read_partition(partition, prefix=prefixes, limit=None, backward=True)
            assert await listed(read) == wanted[::-1], prefixes
            assert await listed(api.scan([partition], prefix=iter(prefixes), page=2)) == wanted, prefixes
            async with api.subscribe(partition=partition, prefix=prefixes) as subscription:
                events = aiter(subscription)
                assert [await anext(events) for _ in wanted] == wanted, prefixes

    async def test_type_filters_select_the_same_events_in_every_read(self, api: Any, names: Names) -> None:
        stored, partition, prefix = await fill(api, names), names.partition, names.prefix
        for chosen in TYPE_FILTERS:
            wanted = matching(stored, **chosen)
            of_a = [event for event in wanted if event.stream == names.a]
            assert await listed(api.read_stream(names.a, **chosen)) == of_a, chosen
            assert await listed(api.stream(names.a, page=2, **chosen)) == of_a, chosen
            assert await listed(api.stream(names.a, page=2, backward=True, **chosen)) == of_a[::-1], chosen
            assert await listed(api.read_tag(names.tag, **chosen)) == wanted, chosen
            assert (
                await listed(api.read_partition(partition, prefix=prefix, limit=None, **chosen)) == wanted
            )
            assert await listed(api.scan([partition], prefix=prefix, page=5, **chosen)) == wanted, chosen
            async with api.subscribe(tag=names.tag, **chosen) as subscription:
                events = aiter(subscription)
                assert [await anext(events) for _ in wanted] == wanted, chosen

    async def test_an_empty_or_missing_selector_does_not_select_all(self, api: Any, names: Names) -> None:
        await fill(api, names)
        for read, source in ((api.read_stream, names.a), (api.read_tag, names.tag), (api.scan, None)):
            with pytest.raises(InvalidRequest):
                await listed(read(source, types=[]))
        for name, value in {
            "types": set(),
            **dict.fromkeys(["stream", "tag", "partition", "prefix"]),
        }.items():
            with pytest.raises(InvalidRequest, match=name):
                api.subscribe(**{name: value})
        with pytest.raises(InvalidRequest, match="prefix"):
            api.subscribe(partition=0, prefix=None)
        api.subscribe(stream=None, tag=None, partition=None, prefix=names.prefix)
        for prefix in ("", [names.prefix, ""]):
            with pytest.raises(InvalidRequest):
                api.subscribe(prefix=prefix)
        with pytest.raises(InvalidRequest):
            await listed(api.scan(prefix=[names.prefix, ""]))

    async def test_a_scan_selects_by_partition_prefix_and_time(self, api: Any, names: Names) -> None:
        stored, prefix = await fill(api, names), names.prefix
        await api.truncate(names.b, 2)  # a scan leaves out its record
        del stored[3]
        assert await listed(api.scan(prefix=prefix)) == stored
        assert await listed(api.scan(prefix=names.a)) == [one for one in stored if one.stream == names.a]
        assert (await listed(api.scan(partitions=[names.partition])))[-len(stored) :] == stored
        assert await listed(api.scan([(names.partition + 1) % 32], prefix=prefix)) == []
        assert await listed(api.scan([])) == []
        at = stored[5].timestamp
        assert await listed(api.scan(prefix=prefix, since=at)) == [e for e in stored if e.timestamp >= at]
        assert await listed(api.scan(prefix=prefix, until=at)) == [e for e in stored if e.timestamp <= at]
        records = await listed(api.scan([names.partition], prefix="$"))
        assert records[-1].position == stored[-1].position + 1

    async def test_limit_none_reads_every_page(self, api: Any, names: Names) -> None:
        done = await api.append(names.a, new(1100))
        every = list(range(1, 1101))
        for backward, limit in product((False, True), (None, 3)):
            wanted, options = (
                (every[::-1] if backward else every)[:limit],
                {"backward": backward, "limit": limit},
            )
            assert await versions(api.read_stream(names.a, **options)) == wanted
            assert await versions(api.read_tag(names.tag, **options)) == wanted
            if limit:  # a filtered page may end early among the events and deletions of other tests
                options["from_position"] = done.last_position if backward else done.first_position
            assert await versions(api.read_partition(names.partition, prefix=names.a, **options)) == wanted

    async def test_streams_are_listed_by_partition_and_prefix(self, api: Any, names: Names) -> None:
        async def streams(**options: Any) -> list[str]:
            return [info.stream for info in await api.list_streams(prefix=names.prefix, **options)]

        await fill(api, names)
        assert await streams(limit=None) == await streams(partition=names.partition) == [names.a, names.b]
        assert await streams(partition=(names.partition + 1) % 32) == []
        assert (await streams(limit=1), await streams(after=names.a)) == ([names.a], [names.b])

    @pytest.mark.parametrize("consistency", ["linearizable", "local"])
    async def test_a_read_sees_the_append_of_its_token(
        self, api: Any, names: Names, consistency: str
    ) -> None:
        a, partition = names.a, names.partition
        token = (await api.append(a, new(), marks=[(a, 1, 0)])).token
        plain = {"consistency": consistency, "timeout_s": DEADLINE_S}
        options = {**plain, "token": token}
        assert await versions(api.read_stream(a, **options)) == [1]
        assert await versions(api.stream(a, consistency=consistency, token=token)) == [1]
        assert await versions(api.read_tag(names.tag, **options)) == [1]
        assert await versions(api.read_partition(partition, prefix=a, limit=None, **options)) == [1]
        assert await versions(api.scan([partition], prefix=a, consistency=consistency)) == [1]
        assert (await api.stream_info(a, **options)).current_version == 1
        assert (await api.read_mark(partition, a, **options)).position == 1
        assert [info.stream for info in await api.list_streams(prefix=a, **plain)] == [a]
        assert (await api.partition_stats(partition=partition, **plain)).stream_count >= 1

    async def test_a_read_fails_without_the_append_of_its_token(self, api: Any, names: Names) -> None:
        await api.append(names.a, new())
        options = {"token": f"{names.partition}:{10**9}"}
        for read in (api.read_stream, api.stream_info):
            with pytest.raises(HistoryChanged):
                await read(names.a, **options)

    # -- iterating

    async def test_an_iteration_ends_although_its_reader_appends(self, api: Any, names: Names) -> None:
        await api.append(names.a, new(5))
        async for event in api.stream(names.a, page=2):
            assert event.version <= 6, "the page that has the old end is the last one"
            await api.append(names.a, new())
        assert event.version >= 5

    @pytest.mark.parametrize("backward", [False, True])
    async def test_an_iteration_never_skips_deleted_events_in_silence(
        self, api: Any, names: Names, backward: bool
    ) -> None:
        """The streams are longer than what a blocking iterator and a client fetch ahead."""
        for stream, remove in ((names.a, partial(api.truncate, before=1250)), (names.b, api.delete)):
            await api.append(stream, new(1300))
            events = api.stream(stream, backward=backward, types=["Tested"], page=20)
            await anext(events)
            await remove(stream)
            with pytest.raises(EventsDeleted) as caught:
                await listed(events)
            assert caught.value.details["count"] > 0

    # -- bad input

    async def test_a_missing_stream_is_not_found(self, api: Any, names: Names) -> None:
        for read in (api.read_stream, api.stream, api.stream_info):
            with pytest.raises(NotFound):
                await listed(read(names.a))

    async def test_the_same_arguments_are_invalid(self, api: Any, names: Names) -> None:
        a, partition = names.a, names.partition
        await api.append(a, new())
        calls = {
            "append": ((a, new()), "timeout_s marks expected_tag"),
            "append_many": (([(a, new(), "any")],), "timeout_s marks expected_tag"),
            "truncate": ((a, 1), "timeout_s"),
            "retention": ((), "timeout_s"),
            "read_stream": ((a,), "limit backward types not_types as_of consistency token timeout_s"),
            "stream": ((a,), "page backward types not_types as_of consistency token"),
            "read_tag": ((names.tag,), "limit backward types not_types consistency token timeout_s"),
            "read_partition": ((partition,), "limit prefix types not_types since consistency token"),
            "scan": ((), "partitions page prefix types not_types since consistency"),
            "stream_info": ((a,), "consistency token timeout_s"),
            "read_mark": ((partition, a), "consistency token timeout_s"),
            "list_streams": ((), "partition limit prefix consistency timeout_s"),
            "partition_stats": ((partition,), "consistency timeout_s"),
        }
        invalid: dict[str, list[Any]] = {
            "as_of": ["now"],
            "backward": [1],
            "consistency": ["eventual", None],
            "expected_tag": [-1, -2, "1", True],
            "limit": [-1, "1"],
            "marks": [None, 5, "", [("m", -1, 0)]],
            "not_types": ["Red", [5]],
            "page": [0, None],
            "partition": [32, -1],
            "partitions": [5, [32], ["0"]],
            "prefix": [5, "a\n", b"a", [], ["a", 5], ["a", "$"], [f"{n:02}" for n in range(65)]],
            "since": ["now"],
            "timeout_s": [0, "5", 601],
            "token": [5, None, "x", f"{(partition + 1) % 32}:1"],
            "types": ["Red", [5]],
        }
        accepted = []
        for name, (arguments, options) in calls.items():
            for option in options.split():
                for value in invalid[option]:
                    with suppress(InvalidRequest):
                        call = getattr(api, name)(*arguments, **{option: value})
                        await (listed(call) if name in ("stream", "scan") else call)
                        accepted.append((name, option, value))
        assert accepted == []
        assert await versions(api.stream(a)) == [1]
