"""Ends a node whose files were deleted or replaced, because a restart would lose what it acknowledges."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol, runtime_checkable

from structlog.typing import FilteringBoundLogger

from allsource.node.replica.exit import EXIT_DAMAGED, EXIT_STORAGE, end_process
from allsource.storage.interface import Storage

INTERVAL_S = 1.0
_NAMED_MAX = 5


class _Watch(Protocol):
    """See `storage.rocksdb.file_watch`."""

    def changed(self) -> list[Path]: ...
    def needed(self, changed: list[Path]) -> list[Path]: ...
    def save(self, lost: list[Path]) -> bool: ...


@runtime_checkable
class _HasFiles(Protocol):
    def watch_files(self) -> _Watch: ...


@contextmanager
def ending_on_lost_files(storage: Storage, log: FilteringBoundLogger) -> Iterator[None]:
    """Check the storage's files during the block, and at its end, before the storage closes."""
    if not isinstance(storage, _HasFiles):
        yield
        return
    watch = storage.watch_files()

    def end_if_needed(changed: list[Path]) -> None:
        if lost := watch.needed(changed):
            _end(log, lost, is_saved=watch.save(lost))

    async def repeat() -> None:
        while True:
            with suppress(OSError):  # a lack of descriptors, for example, says nothing about the files
                end_if_needed(await asyncio.to_thread(watch.changed))
            await asyncio.sleep(INTERVAL_S)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        task.cancel()
    with suppress(OSError):
        end_if_needed(watch.changed())


def _end(log: FilteringBoundLogger, lost: list[Path], *, is_saved: bool) -> None:
    advice = (
        "The node has saved their contents from memory: start it again. The files db/*.log hold events, so"
        " exclude the data directory from log rotation and cleanup"
        if is_saved
        else "If they were moved, put them back and start the node. Otherwise move the data directory away,"
        " run `allsource cluster replace ID` and start the node. Without other replicas, restore a backup"
    )
    end_process(
        EXIT_DAMAGED if is_saved else EXIT_STORAGE,
        lambda: log.critical(
            f"files of the data directory were deleted, replaced or truncated; exiting. {advice}",
            files=[str(path) for path in lost[:_NAMED_MAX]],
        ),
    )
