"""A file outside the data directory, which says that a store was founded there.

A volume that is not mounted looks like a first start. If a cluster has several machines, the peers know
better (`join_state`), so the record exists only while all its nodes start together.
"""

import os
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from allsource.config.schema import Settings
from allsource.storage.files.durable import write_durably

SHARED_DIRECTORY = Path("/var/tmp")
"""Survives a reboot, and an account without a home can write to it."""


class StoreRecord:
    """The record of a config file's first data directory. Only its existence counts."""

    def __init__(self, settings: Settings, file: Path) -> None:
        self.data_dir = Path(os.path.abspath(settings.machines[0].data_dir))
        self._file = Path(os.path.abspath(file))
        self._name = f".allsource-store-{zlib.crc32(os.fsencode(self.data_dir)):08x}"

    @classmethod
    def of(cls, settings: Settings, file: Path, *, runs_all: bool = False) -> StoreRecord | None:
        """None without a data directory, and if other machines may run nodes of the file."""
        is_needed = settings.storage.traits.in_data_dir and (runs_all or len(settings.machines) == 1)
        return cls(settings, file) if is_needed else None

    def found(self) -> list[Path]:
        """The record's files. In the shared directory, another account's file does not count."""
        return [
            path
            for path in self._paths()
            if os.path.lexists(path)
            and (path.parent != SHARED_DIRECTORY or path.lstat().st_uid == os.geteuid())
        ]

    def is_on_own_volume(self) -> bool:
        """Whether the data directory exists, on another file system than the config file."""
        with suppress(OSError):
            return self.data_dir.stat().st_dev != self._file.parent.stat().st_dev
        return False

    def keep(self) -> None:
        """Create the record unless it exists. Raises `OSError` if no place is writable."""
        if self.found():
            return
        *preferred, last = self._paths()
        for path in preferred:
            with suppress(OSError):
                self._create(path)
                return
        self._create(last)

    def remove(self) -> None:
        for path in self.found():
            with suppress(OSError):
                path.unlink()

    def _create(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(0o600, exist_ok=False)  # does not follow a link
        write_durably(path, b"allsource has a store in %b\n" % os.fsencode(self.data_dir))

    def _paths(self) -> Iterator[Path]:
        """The best place first. A directory with both the config file and the data is removed as a whole,
        and its record should go with it. Other data outlives a config file, which each release of an
        application may have in a new directory."""
        if chosen := os.environ.get("ALLSOURCE_STATE_DIR"):
            yield Path(chosen, self._name).absolute()
            return
        if self._file.is_file() and self.data_dir.is_relative_to(self._file.parent):
            yield self._file.with_name(self._name)
        state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
        if os.path.isabs(state):
            yield Path(state, "allsource", self._name)
        yield SHARED_DIRECTORY / self._name
