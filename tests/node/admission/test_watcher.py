"""`UsersWatcher`: which users a node accepts while the users file changes."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest
import structlog
from structlog.testing import LogCapture

from allsource.cli.users.edit import UsersDocument
from allsource.config.document import ConfigFault, Fault
from allsource.node.admission import watcher as module
from allsource.node.admission.users import Users
from allsource.node.admission.watcher import UsersWatcher
from allsource.node.observe.audit import Audit
from tests.node.users import write_users
from tests.waiting import until


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return write_users(tmp_path / "users.yaml", {"name": "orders"})


@pytest.fixture
def log_capture() -> LogCapture:
    return LogCapture()


@pytest.fixture
async def watcher(
    file: Path, log_capture: LogCapture, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[UsersWatcher]:
    """A watcher that checks the file only on request."""
    monkeypatch.setattr(module, "POLL_S", 3600.0)
    found = UsersWatcher(file, Audit(structlog.wrap_logger(None, processors=[log_capture])))
    found.start()
    yield found
    await found.stop()


def names(watcher: UsersWatcher) -> list[str]:
    return [user.name for user in watcher.now]


async def test_a_changed_file_is_reloaded(
    watcher: UsersWatcher, file: Path, log_capture: LogCapture
) -> None:
    told: list[tuple[int, int]] = []
    watcher.on_change.append(lambda before, after: told.append((len(before), len(after))))
    write_users(file, {"name": "orders"}, {"name": "billing"})
    watcher.reload_now()
    await until(lambda: told)
    assert names(watcher) == ["orders", "billing"]
    assert told == [(1, 2)]
    (line,) = log_capture.entries
    assert (line["what"], line["result"], line["users"]) == ("reload users", "done", "added billing")


async def test_an_invalid_file_changes_nothing_and_is_logged_once(
    watcher: UsersWatcher, file: Path, log_capture: LogCapture
) -> None:
    write_users(file, {"name": "a b"})
    watcher.reload_now()
    await until(lambda: log_capture.entries)
    assert "found 'a b'" in log_capture.entries[0]["fault"]
    assert names(watcher) == ["orders"]
    for _ in range(3):
        assert watcher._read_if_changed() is None
    os.unlink(file)
    watcher.reload_now()
    await until(lambda: len(log_capture.entries) == 2)
    assert "cannot be read" in log_capture.entries[1]["fault"]
    assert names(watcher) == ["orders"]
    write_users(file, {"name": "billing"})
    watcher.reload_now()
    await until(lambda: names(watcher) == ["billing"])


async def test_an_unreadable_file_is_reloaded_once_it_is_readable(
    watcher: UsersWatcher, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Root installs the file and then gives it to the node's system user, so only its owner changes."""

    def refused(path: Path, **_: bool) -> Users:
        raise ConfigFault(path, [Fault(0, "", "cannot be read: Permission denied")])

    write_users(file, {"name": "billing"})
    with monkeypatch.context() as patch:
        patch.setattr(module, "read_users_file", refused)
        with pytest.raises(ConfigFault, match="Permission denied"):
            watcher._read_if_changed()
    assert watcher._read_if_changed() is None, "told once"
    os.chmod(file, 0o600)
    assert [user.name for user in watcher._read_if_changed().users] == ["billing"]


async def test_a_requested_reload_logs_its_result(
    watcher: UsersWatcher, file: Path, log_capture: LogCapture
) -> None:
    """SIGHUP logs a result even if the file is unchanged, or still has the same errors."""
    watcher.reload_now()
    await until(lambda: len(log_capture.entries) == 1)
    assert (log_capture.entries[0]["result"], log_capture.entries[0]["users"]) == ("done", "as before")
    write_users(file, {"name": "a b"})
    for told in (2, 3):
        watcher.reload_now()
        await until(lambda told=told: len(log_capture.entries) == told)
        assert "found 'a b'" in log_capture.entries[-1]["fault"]


async def test_the_watcher_survives_a_failure_to_start_a_thread(
    watcher: UsersWatcher, file: Path, log_capture: LogCapture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a token that is revoked later would stay valid until the node restarts."""

    async def no_thread(*_: object) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(module.asyncio, "to_thread", no_thread)
        watcher.reload_now()
        await until(lambda: log_capture.entries)
    write_users(file, {"name": "billing"})
    watcher.reload_now()
    await until(lambda: names(watcher) == ["billing"])


async def test_a_file_that_is_being_written_is_reloaded_later(
    watcher: UsersWatcher, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_users(file, {"name": "half"})
    monkeypatch.setattr(module.time, "sleep", lambda _: write_users(file, {"name": "whole"}, {"name": "x"}))
    assert watcher._read_if_changed() is None
    monkeypatch.undo()
    watcher.reload_now()
    await until(lambda: names(watcher) == ["whole", "x"])


def test_a_node_does_not_start_without_its_users(tmp_path: Path) -> None:
    with pytest.raises(ConfigFault, match="cannot be read"):
        UsersWatcher(tmp_path / "users.yaml", Audit(structlog.get_logger()))


async def test_the_watcher_survives_an_unexpected_error(watcher, file, monkeypatch):
    monkeypatch.setattr("allsource.storage.concurrency.event_loop.RESTART_S", 0)
    reported = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
    watcher.on_change.append(lambda before, after: 1 / 0)
    write_users(file, {"name": "mail"})
    watcher.reload_now()
    await until(lambda: reported)
    watcher.on_change.clear()
    write_users(file, {"name": "billing"})
    watcher.reload_now()
    await until(lambda: names(watcher) == ["billing"])
    assert isinstance(reported[0]["exception"], ZeroDivisionError)


async def test_a_read_of_a_named_pipe_does_not_delay_the_exit(watcher: UsersWatcher, file: Path) -> None:
    os.unlink(file)
    os.mkfifo(file, 0o600)
    watcher.reload_now()
    writers: list[int] = []

    def has_reader() -> bool:
        with suppress(OSError):
            writers.append(os.open(file, os.O_WRONLY | os.O_NONBLOCK))
        return bool(writers)

    await until(has_reader)
    try:
        await watcher.stop()
        ending = asyncio.create_task(asyncio.get_running_loop().shutdown_default_executor())
        assert (await asyncio.wait([ending], timeout=30))[0]
    finally:
        os.close(writers[0])


@pytest.mark.parametrize("text", ["", " \n", "\ufeff\n", "\0" * 8])
@pytest.mark.parametrize("nobody", ["[]\n", "# - name: orders\n"])
async def test_a_blank_file_is_ignored_but_an_empty_list_or_a_comment_is_not(
    watcher: UsersWatcher, file: Path, text: str, nobody: str
) -> None:
    await asyncio.to_thread(file.write_text, text)
    watcher.reload_now()
    await until(lambda: watcher.has_failed_reload)
    assert names(watcher) == ["orders"]
    await asyncio.to_thread(file.write_text, nobody)
    watcher.reload_now()
    await until(lambda: not watcher.has_failed_reload)
    assert names(watcher) == []


async def test_the_removal_of_the_last_user_is_reloaded(watcher: UsersWatcher, file: Path) -> None:
    (user,) = watcher.now
    emptied = UsersDocument("", ()).with_user(user).without(user)
    for document, expected in ((emptied, []), (emptied.with_user(user), ["orders"])):
        await asyncio.to_thread(file.write_text, document.text)
        watcher.reload_now()
        await until(lambda expected=expected: names(watcher) == expected)
