"""The sync thread, and the tasks of an embedded store that wait for it."""

import asyncio
import errno
import gc
import os
import threading
from collections.abc import Callable
from itertools import count
from pathlib import Path
from unittest import mock

import pytest

from allsource import open_repository
from allsource.storage.embedded.group_sync import GroupSync
from allsource.storage.files.sync_thread import QUIET_ITERATIONS, SyncThread
from allsource.storage.model.errors import OutcomeUnknown
from allsource.storage.model.events import NewEvent
from tests.waiting import until


class Disk:
    """A sync lasts until `gate` is open, and fails with `error` if there is one."""

    sync_is_short = False

    def __init__(self) -> None:
        self.gate = threading.Event()
        self.gate.set()
        self.syncs = 0
        self.error: BaseException | None = None

    def sync(self) -> None:
        self.syncs += 1
        assert self.gate.wait(30)
        if self.error is not None:
            raise self.error


class SyncReports:
    """Records what a sync thread reports."""

    def __init__(self, disk: Disk) -> None:
        self.done: list[int] = []
        self.failed: list[tuple[BaseException, bool]] = []
        """Each error, and whether it was reported in the thread."""
        self.thread = SyncThread(
            asyncio.get_running_loop(),
            disk.sync,
            clock=lambda: 0,
            done=lambda number, _took_us: self.done.append(number),
            failed=lambda error: self.failed.append(
                (error, threading.current_thread() is self.thread._thread)
            ),
        )


async def test_pending_numbers_share_a_sync_and_the_highest_is_reported() -> None:
    disk = Disk()
    disk.gate.clear()
    told = SyncReports(disk)
    told.thread.request(1)
    told.thread.start()
    await until(lambda: disk.syncs == 1)
    for number in (2, 3, 4):
        told.thread.request(number)
    disk.gate.set()
    await until(lambda: told.done == [1, 4])
    assert disk.syncs == 2
    told.thread.stop()


async def test_a_stop_completes_earlier_sync_requests() -> None:
    disk = Disk()
    disk.gate.clear()
    told = SyncReports(disk)
    told.thread.start()
    told.thread.request(1)
    await until(lambda: disk.syncs == 1)
    told.thread.request(2)
    disk.gate.set()
    told.thread.stop()
    assert disk.syncs == 2
    await until(lambda: told.done == [2])
    SyncReports(disk).thread.stop()  # a thread that never started


@pytest.mark.long
async def test_a_stop_leaves_no_file_open() -> None:
    gc.collect()  # or a file of an earlier test may be closed meanwhile
    before = os.listdir("/dev/fd")
    told = SyncReports(Disk())
    told.thread.start()
    told.thread.stop()
    told.thread.stop()
    assert os.listdir("/dev/fd") == before


@pytest.mark.long
@pytest.mark.parametrize("pipes", [0, 1])
async def test_a_store_that_cannot_create_pipes_leaves_nothing_open(tmp_path: Path, pipes: int) -> None:
    """A failed open must not leave the store locked."""
    events = open_repository(f"rocksdb://{tmp_path}")
    async with events:
        await events.append_to_stream("a", NewEvent("T"))
    gc.collect()
    before = os.listdir("/dev/fd")
    made = [*[os.pipe() for _ in range(pipes)], OSError(errno.EMFILE, "Too many open files")]
    with mock.patch("os.pipe", side_effect=made), pytest.raises(OSError, match="Too many"):
        await events.__aenter__()
    assert os.listdir("/dev/fd") == before
    async with events:
        assert len(await events.read_stream("a")) == 1


async def test_the_thread_wakes_the_loop_without_call_soon_threadsafe(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(asyncio.get_running_loop(), "call_soon_threadsafe", mock.Mock(side_effect=OSError))
    told = SyncReports(Disk())
    told.thread.start()
    told.thread.request(1)
    await until(lambda: told.done == [1])
    told.thread.stop()
    assert not told.failed


class BusyLoop:
    """A manually stepped loop whose iterations take 100 us. It starts after a first sync of 1000 us, during
    which number 2 was written."""

    def __init__(self, *, is_urgent: bool = False) -> None:
        self.now_us = 1
        self.numbers = count(3)
        self._soon: list[Callable[[], None]] = []
        self._began = threading.Event()
        self.thread = SyncThread(
            self,  # type: ignore[arg-type]
            self._sync,
            clock=lambda: self.now_us,
            done=lambda *_: None,
            failed=lambda _: None,
            is_urgent=lambda: is_urgent,
        )
        self.thread.start()
        self.thread.request(1)
        assert self._began.wait(30)
        self.thread.request(2)
        self._began.clear()
        self._hear()

    def _sync(self) -> None:
        self.now_us += 1000
        self._began.set()

    def add_reader(self, _file: int, callback: Callable[[], None]) -> None:
        self._hear = callback

    def remove_reader(self, _file: int) -> None:
        pass

    def is_closed(self) -> bool:
        return False

    def call_soon(self, callback: Callable[..., None], *arguments: int) -> None:
        self._soon.append(lambda: callback(*arguments))

    def iterations_until_the_next_sync(self, writing: int) -> int:
        """Count the iterations until the next sync. The first `writing` of them write something."""
        iterations = 0
        while self._soon:
            iterations += 1
            self.now_us += 100
            if iterations <= writing:
                self.thread.request(next(self.numbers))
            self._soon.pop()()
        assert self._began.wait(30), "the next sync was never ordered"
        self.thread.stop()
        return iterations


@pytest.mark.parametrize("writing", [0, 1, 4])
def test_a_follow_up_sync_waits_until_the_loop_has_nothing_to_write(writing: int) -> None:
    assert BusyLoop().iterations_until_the_next_sync(writing) == writing + QUIET_ITERATIONS


def test_a_sync_waits_no_longer_than_the_last_one_took() -> None:
    assert BusyLoop().iterations_until_the_next_sync(writing=1000) == 10


def test_an_urgent_sync_does_not_wait() -> None:
    assert BusyLoop(is_urgent=True).iterations_until_the_next_sync(writing=1000) == 0


@pytest.mark.parametrize("error", [OSError("EIO"), SystemExit(1), MemoryError()])
async def test_any_error_in_the_thread_is_reported_once_and_never_as_success(error: BaseException) -> None:
    disk = Disk()
    disk.error = error
    told = SyncReports(disk)
    told.thread.start()
    told.thread.request(1)
    await until(lambda: bool(told.failed))
    disk.error = None
    told.thread.request(2)
    told.thread.stop()
    await asyncio.sleep(0)
    assert (told.failed, told.done, disk.syncs) == ([(error, True)], [], 1)


async def test_a_failed_sync_fails_every_group_and_is_never_retried() -> None:
    disk = Disk()
    disk.gate.clear()
    disk.error = OSError("EIO")
    group = GroupSync(disk)
    group.request(asyncio.Event())
    first = asyncio.create_task(group.durable())
    await until(lambda: disk.syncs == 1)
    group.request(asyncio.Event())  # it waits for the next sync
    second = asyncio.create_task(group.durable())
    await asyncio.sleep(0)
    disk.gate.set()
    for outcome in await asyncio.gather(first, second, return_exceptions=True):
        assert isinstance(outcome, OutcomeUnknown)
    group.request(asyncio.Event())
    with pytest.raises(OutcomeUnknown, match="EIO"):
        await group.durable()
    await group.close()
    assert disk.syncs == 1


async def test_a_cancelled_writer_does_not_affect_its_group() -> None:
    disk = Disk()
    disk.gate.clear()
    group = GroupSync(disk)
    group.request(asyncio.Event())
    one, other = asyncio.create_task(group.durable()), asyncio.create_task(group.durable())
    await until(lambda: disk.syncs == 1)
    one.cancel()
    disk.gate.set()
    await other
    await group.close()
    assert one.cancelled()
