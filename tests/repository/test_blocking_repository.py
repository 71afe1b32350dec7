"""The blocking repository API: the same calls and results, from synchronous code and from many threads."""

import inspect
import threading
from annotationlib import Format
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from allsource.repository import BlockingRepository, EventStreamRepository
from allsource.storage.concurrency import loop_thread
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    Corrupt,
    DirectoryInUse,
    InvalidRequest,
    NotFound,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.partition import partition_of
from allsource.testing.node import MemoryNode
from tests.waiting import DEADLINE_S


@pytest.fixture(params=["memory", "rocksdb", "allsource"])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "allsource":
        with MemoryNode() as node:
            yield f"allsource://{node.address}?secret={node.secret}"
    else:
        yield {"memory": "memory://", "rocksdb": f"rocksdb://{tmp_path}"}[request.param]


def new(count: int = 1) -> list[NewEvent]:
    return [NewEvent.json("T", number) for number in range(count)]


def test_every_call(address: str, tmp_path: Path) -> None:
    partition = partition_of("{t}a")
    with BlockingRepository(address) as events:
        assert events.append_to_stream("{t}a", new(3), "no_stream").streams == (("{t}a", 1, 3),)
        events.append(StreamAppend("{t}b", new()), expected_tag=3, marks=[Mark("m", 1, 0)])
        events.move_marks(partition, [Mark("m", 2, 0)])
        assert events.get_mark(partition, "m") == Mark("m", 2, 0)
        stored = events.read_stream("{t}a")
        assert [event.json() for event in stored] == [0, 1, 2]
        assert events.read_stream(entity_id="{t}a") == stored
        with pytest.raises(InvalidRequest):
            events.read_stream("{t}a", entity_id="{t}b")
        assert events.read_stream("{t}a", backward=True, limit=1, as_of=stored[0].timestamp) == stored[-1:]
        everything = events.read_partition(partition, types=["T"])
        assert everything == events.read_tag("t") == list(events.read_all())
        assert everything[:3] == stored
        with pytest.raises(WrongExpectedVersion):
            events.append_to_stream("{t}a", new(), 7)
        with pytest.raises(NotFound):
            events.load_stream("nobody")
        order = events.get_or_create_stream("order")
        order.append_event(new()[0])
        assert events.save_stream(order) is not None
        assert events.load_stream("order").events_from(1) == order.events_from(1)
        assert [info.stream for info in events.list_streams()] == ["order", "{t}a", "{t}b"]
        assert [info.stream for info in events.get_streams_by_partition(partition)] == ["{t}a", "{t}b"]
        assert (events.count_streams(), events.partition_count) == (3, 32)
        assert events.partition_stats(partition).total_events == 4
        assert events.get_watermark("{t}a") == events.get_stream_info("{t}a").current_version == 3
        assert events.verify_gapless("{t}a")
        with events.subscribe(stream="{t}a") as subscription:
            assert [event for _, event in zip(stored, subscription, strict=False)] == stored
        if address.startswith("rocksdb"):
            events.checkpoint(tmp_path / "copy")


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("s",), None),
        (("s",), 1),
        (("s", new(), 0), 0),
        (("s", new(), 0, 0), None),
        ((StreamAppend("s", new()),), 0),
    ],
)
def test_arguments_that_fit_neither_form_of_append_are_rejected(arguments, expected):
    with BlockingRepository("memory://") as events:
        with pytest.raises(InvalidRequest, match="append takes"):
            events.append(*arguments, expected_version=expected)
        assert events.count_streams() == 0


def test_an_interrupted_subscription_resumes_where_it_stopped() -> None:
    with BlockingRepository("memory://") as events:
        events.append_to_stream("s", [NewEvent.json("T") for _ in range(6)])
        with events.subscribe(stream="s") as subscription:
            found = [next(iter(subscription)).version for _ in range(4)]
            found += [event.version for event in next(subscription.batches()).events]
    assert found == [1, 2, 3, 4, 5, 6]


def test_ctrl_c_while_events_arrive_skips_none(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(thread: LoopThread, call: Coroutine[Any, Any, Any]) -> None:
        wait(thread, call)
        raise KeyboardInterrupt

    wait = LoopThread.wait
    with BlockingRepository("memory://") as events:
        events.append_to_stream("s", new(3))
        with events.subscribe(stream="s") as subscription:
            begin = subscription.cursor
            for some in (iter(subscription), subscription.batches()):
                with monkeypatch.context() as patched:
                    patched.setattr(LoopThread, "wait", interrupted)
                    with pytest.raises(KeyboardInterrupt):
                        next(some)
                assert subscription.cursor == begin
            assert [event.json() for event in next(subscription.batches()).events] == [0, 1, 2]


def test_many_threads(address: str) -> None:
    with BlockingRepository(address) as events, ThreadPoolExecutor(8) as threads:
        done = list(threads.map(lambda n: events.append_to_stream("s", new()), range(80)))
        assert sorted(one.streams[0].first_version for one in done) == list(range(1, 81))


def test_use_outside_a_with_block_raises() -> None:
    events = BlockingRepository("memory://")
    with pytest.raises(Unavailable, match="this repository is not open: use `with`"):
        events.count_streams()
    with events:
        assert events.count_streams() == 0
    with pytest.raises(Unavailable, match="this repository is closed"):
        events.count_streams()


def test_a_failed_open_leaves_no_thread(tmp_path: Path) -> None:
    with BlockingRepository(f"rocksdb://{tmp_path}"):
        second = BlockingRepository(f"rocksdb://{tmp_path}")
        with pytest.raises(DirectoryInUse):
            second.__enter__()
        assert second._thread._thread is not None
        assert not second._thread._thread.is_alive()


def test_a_failed_close_leaves_no_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(_: MemoryStorage) -> None:
        raise Corrupt("a file is damaged")

    monkeypatch.setattr(MemoryStorage, "close", fails)
    events = BlockingRepository("memory://")
    with pytest.raises(Corrupt), events:
        pass
    assert events._thread._thread is not None
    events._thread._thread.join(DEADLINE_S)
    assert not events._thread._thread.is_alive()


def parameters(cls: type) -> dict[str, Any]:
    public = {name: getattr(cls, name) for name in dir(cls) if not name.startswith("_")}
    return {
        name: list(inspect.signature(call, annotation_format=Format.STRING).parameters.values())
        if callable(call)
        else "a property"
        for name, call in public.items()
    }


def test_blocking_and_async_repositories_have_the_same_signatures() -> None:
    assert parameters(BlockingRepository) == parameters(EventStreamRepository)


@pytest.mark.parametrize("writes", [False, True])
def test_a_call_fails_while_the_loop_is_blocked(monkeypatch: pytest.MonkeyPatch, writes: bool) -> None:
    release = threading.Event()
    with BlockingRepository("memory://") as events:
        events._thread._post(release.wait, DEADLINE_S)
        with monkeypatch.context() as patched:
            patched.setattr(loop_thread, "CHECK_S", 0.01)
            patched.setattr(events._thread, "_stall_s", events._thread._stall_s / 10_000)
            with pytest.raises(Unavailable, match="blocked"):
                events.append("s", NewEvent.json("T")) if writes else events.count_streams()
        release.set()
        assert events.count_streams() == 0
