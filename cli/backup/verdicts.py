"""What `verify` records in a destination, for `backup`, `list` and `prune`::

    damaged/FOLDER-FILE   FOLDER/FILE was missing or corrupt when it was last read
    verified/ID-TIME      every file of the backup ID was read at or after TIME, in microseconds since 1970

Each fact is the name of a file, so concurrent commands overwrite nothing, and one listing reads all facts.
The content is only for people.
"""

import re
from collections.abc import Collection
from contextlib import suppress

from allsource.cli.backup.manifest import BACKUPS, ID, SEGMENTS, manifest_name
from allsource.cli.backup.stores import Store
from allsource.storage.model.times import rfc3339

_DAMAGED, _VERIFIED = "damaged", "verified"
_DAMAGE = re.compile(rf"{_DAMAGED}/({SEGMENTS}|{BACKUPS})-(.+)")
_VERIFICATION = re.compile(rf"{_VERIFIED}/({ID})-([0-9]{{1,16}})")


class Verdicts:
    """The records at the time of construction, which blocks. All calls raise `OSError`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.damaged = {
            f"{match[1]}/{match[2]}" for name in store.sizes(_DAMAGED) if (match := _DAMAGE.fullmatch(name))
        }
        """The names of the damaged segments and manifests."""
        self._times: dict[str, list[int]] = {}
        for match in filter(None, map(_VERIFICATION.fullmatch, store.sizes(_VERIFIED))):
            self._times.setdefault(match[1], []).append(int(match[2]))

    def verified(self, backup_id: str) -> str | None:
        """When the backup was last verified, in RFC 3339."""
        return rfc3339(max(self._times[backup_id])) if backup_id in self._times else None

    def last_verified_before(self, backup_id: str) -> tuple[str, int] | None:
        """The newest earlier backup that was verified, and the time of that in microseconds."""
        earlier = [(other, max(times)) for other, times in self._times.items() if other < backup_id]
        return max(earlier, default=None)

    def record_file(self, name: str, fault: str) -> None:
        """Record the result of a read. An empty `fault` withdraws an earlier one, as after a repair."""
        record = f"{_DAMAGED}/{name.replace('/', '-')}"
        if fault and name not in self.damaged:
            self._store.write(record, f"{fault}\n".encode())
        elif not fault and name in self.damaged:
            self._store.remove(record)

    def record_verification(self, backup_id: str, at_us: int) -> None:
        """Record that every file of a backup was read."""
        self._store.write(f"{_VERIFIED}/{backup_id}-{at_us}", f"{rfc3339(at_us)}\n".encode())
        self._remove_times(backup_id)

    def keep_only(self, names: Collection[str]) -> None:
        """Remove the records about all other files. One that cannot be removed does no harm."""
        for name in self.damaged.difference(names):
            with suppress(OSError):
                self.record_file(name, "")
        for backup_id in self._times:
            if manifest_name(backup_id) not in names:
                self._remove_times(backup_id)

    def _remove_times(self, backup_id: str) -> None:
        with suppress(OSError):  # a bucket may lock its objects
            for at_us in self._times.get(backup_id, ()):
                self._store.remove(f"{_VERIFIED}/{backup_id}-{at_us}")
