"""All leases in a process share one open repository, in whatever order they are opened and closed."""

import gc
import subprocess
import sys
import threading
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest

from allsource import EventStreamRepository
from allsource.eventsourcing.library import OperationalError, ProgrammingError
from allsource.eventsourcing.sharing import Lease
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.model.events import NewEvent


async def append(events: EventStreamRepository) -> int:
    """Append one event and return its version."""
    return (await events.append_to_stream("a", NewEvent.json("Tested"))).streams[0].last_version


@pytest.fixture
def address(tmp_path: Path) -> str:
    return f"rocksdb://{tmp_path}/store"


def test_all_leases_of_an_address_share_one_repository(address: str) -> None:
    one, other = Lease(address), Lease(address)
    assert (one.call(append), other.call(append)) == (1, 2)
    one.close()
    one.close()
    assert other.call(append) == 3
    with pytest.raises(OperationalError, match="closed"):
        one.call(append)
    other.close()


@pytest.mark.long
@pytest.mark.parametrize("place", ["memory", "rocksdb"])
def test_the_repository_closes_with_the_last_lease_and_can_reopen(address: str, place: str) -> None:
    address = address if place == "rocksdb" else "memory://"
    first = Lease(address)
    assert first.call(append) == 1
    first.close()
    second = Lease(address)
    assert second.call(append) == (2 if place == "rocksdb" else 1)
    del second
    gc.collect()
    third = Lease(address)
    assert third.call(append) == (3 if place == "rocksdb" else 1)
    third.close()


def test_a_failed_open_raises_on_every_attempt(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    lease = Lease(f"rocksdb://{tmp_path}/file")
    for _ in range(2):
        with pytest.raises(OperationalError):
            lease.call(append)
    lease.close()
    nowhere = Lease("nowhere://")
    with pytest.raises(ProgrammingError, match="unknown repository scheme"):
        nowhere.call(append)
    nowhere.close()


def test_ctrl_c_right_after_opening_closes_the_repository(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(thread: LoopThread, call: Coroutine[Any, Any, Any]) -> None:
        wait(thread, call)
        raise KeyboardInterrupt

    wait = LoopThread.wait
    lease = Lease(address)
    with monkeypatch.context() as patched:
        patched.setattr(LoopThread, "wait", interrupted)
        with pytest.raises(KeyboardInterrupt):
            lease.call(append)
    assert lease.call(append) == 1


def test_a_lease_can_be_released_in_the_thread_that_serves_it(address: str) -> None:
    """The garbage collector can run in any thread, including those that closing waits for."""
    last = Lease(address)

    async def drop(events: EventStreamRepository) -> None:
        last.close()

    with suppress(OperationalError):  # the result or the close, whichever comes first
        last.call(drop)
    with pytest.raises(OperationalError, match="closed"):
        last.call(append)
    again = Lease(address)
    assert again.call(append) == 1, "or it was not closed, and the directory is in use"
    again.close()


def test_concurrent_threads_open_the_repository_once(address: str) -> None:
    leases = [Lease(address) for _ in range(8)]
    found: list[int] = []
    threads = [threading.Thread(target=lambda one=one: found.append(one.call(append))) for one in leases]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(found) == list(range(1, 9))
    for lease in leases:
        lease.close()


def program(text: str, *arguments: str) -> str:
    """Run a separate program and return its output. It must exit successfully."""
    run = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", dedent(text), *arguments],
        capture_output=True,
        text=True,
        check=False,
        timeout=240,
    )
    assert (run.returncode, run.stderr) == (0, "")
    return run.stdout


@pytest.mark.process
def test_a_program_that_closes_nothing_still_exits(address: str) -> None:
    text = """
        import sys
        from allsource.eventsourcing import AllsourceApplicationRecorder as Recorder
        from allsource.eventsourcing.sharing import Lease
        from tests.pyeventsourcing.events import stored
        recorder = Recorder(Lease(sys.argv[1]), "Shop")
        print(recorder.insert_events([stored("a", 1 + len(recorder.select_events("a")))]))
    """
    assert [program(text, address) for _ in range(2)] == ["[1]\n", "[2]\n"]
    assert program(text, "memory://") == "[1]\n"


@pytest.mark.process
def test_a_forked_child_reopens_the_repository(address: str) -> None:
    """Web servers create the application, perhaps use it, and then fork their workers."""
    text = """
        import os, sys
        from allsource.eventsourcing import AllsourceApplicationRecorder as Recorder
        from allsource.eventsourcing.sharing import Lease
        from tests.pyeventsourcing.events import stored
        unused, used = Recorder(Lease(sys.argv[1]), "Shop"), Recorder(Lease("memory://"), "Shop")
        used.insert_events([stored("a", 1)])
        if child := os.fork():
            os.waitpid(child, 0)
            print("parent", unused.max_notification_id(), used.max_notification_id())
        else:
            unused.insert_events([stored("a", 1), stored("a", 2)])
            print("child", unused.max_notification_id(), used.max_notification_id())
    """
    assert program(text, address) == "child 2 None\nparent 2 1\n"
