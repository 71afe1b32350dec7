"""A file outside the data directory, which says that a store was founded there.

A volume that is not mounted looks like a first start. In a larger cluster the peers know better
(`join_state`), so the record exists only while the cluster has one machine. It is in
`$ALLSOURCE_STATE_DIR`, or beside the config file, or else in the user's state directory. If that is
read-only too, there is none.
"""

from __future__ import annotations

import os
import zlib
from contextlib import suppress
from pathlib import Path

from allsource.config.schema import Settings
from allsource.storage.files.durable import write_durably


class StoreRecord:
    """The record of one data directory. Only its existence counts."""

    def __init__(self, directory: Path, data_dir: Path) -> None:
        self.data_dir = os.path.abspath(data_dir)
        self.path = directory.absolute() / f".allsource-store-{zlib.crc32(os.fsencode(self.data_dir)):08x}"

    @classmethod
    def of(cls, settings: Settings, file: Path) -> StoreRecord | None:
        """The record for a config file; None unless it has one machine, with a data directory."""
        if len(settings.machines) != 1 or not settings.storage.traits.in_data_dir:
            return None
        data_dir = settings.machines[0].data_dir
        if chosen := os.environ.get("ALLSOURCE_STATE_DIR"):
            return cls(Path(chosen), data_dir)
        beside = cls(file.parent, data_dir)
        if file.is_file() and (os.access(file.parent, os.W_OK) or os.path.exists(beside.path)):
            return beside
        state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
        return cls(Path(state, "allsource"), data_dir) if os.path.isabs(state) else None

    def update(self, *, is_alone: bool) -> None:
        """Create or remove the file, according to whether this machine is the cluster's only one. Raises
        `OSError` if it cannot be created."""
        if not is_alone:
            with suppress(OSError):
                self.path.unlink()
        elif not self.path.exists():
            self.path.parent.mkdir(parents=True, exist_ok=True)
            write_durably(self.path, b"allsource has a store in %b\n" % os.fsencode(self.data_dir))
