"""Reads every file of some backups, and records the results in their destination (`verdicts`).

Only a missing or corrupt file is damaged. Any other failure to read may pass, so it ends the verification.
"""

import random
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from allsource.cli.backup.archive import Archive
from allsource.cli.backup.manifest import SEGMENTS, Segment, manifest_name
from allsource.cli.backup.stores import Archived
from allsource.cli.backup.verdicts import Verdicts
from allsource.cli.output import note
from allsource.storage.model.errors import Corrupt

REREAD_S = 600.0
"""How long a bounded verification reads files that an earlier one has read."""


class Findings(NamedTuple):
    """What `verify` has found in one backup."""

    faults: list[str]
    archived: list[str]
    """The files that it could not read, and so has not verified."""


class Verification:
    """One verification of these backups. It blocks, and raises `OSError`."""

    def __init__(self, archive: Archive, ids: Iterable[str], *, is_bounded: bool = False) -> None:
        """With `is_bounded`, the work follows the new data: the files that were verified before are read
        last, in random order, for `REREAD_S`. If some remain, the earlier time is recorded."""
        self._is_bounded = is_bounded
        self.findings = {backup_id: Findings(faults=[], archived=[]) for backup_id in ids}
        """By id. A backup that `prune` removes meanwhile is dropped."""
        self.is_recorded = True
        """Whether the destination has accepted every result."""
        self._archive = archive
        self._verdicts = Verdicts(archive.store)

    def steps(self) -> Iterator[tuple[int, float]]:
        """Verify one segment in each step, and yield its number of positions and the completed fraction."""
        begun_us = time.time_ns() // 1000
        needed_by = self._read_manifests()
        without_manifest = {backup_id for backup_id, findings in self.findings.items() if findings.faults}
        known, known_us = self._verified_before()
        new = [segment for segment in needed_by if segment.name not in known]
        old = [segment for segment in needed_by if segment.name in known]
        random.shuffle(old)
        rereads_from = time.monotonic()
        for number, segment in enumerate(new + old, 1):
            if number > len(new) and time.monotonic() - rereads_from >= REREAD_S:
                begun_us = min(begun_us, known_us)
                break
            positions = self._read(segment, needed_by[segment])
            if number == len(new):
                rereads_from = time.monotonic()
            yield positions, number / len(needed_by)
        if not self.findings:
            raise OSError(
                f"the backups in {self._archive.destination} were removed during the verification"
            )
        for backup_id, findings in self.findings.items():
            # A time without the record of the damage would pass for an intact backup.
            if self.is_recorded and not findings.archived and backup_id not in without_manifest:
                with self._recording():
                    self._verdicts.record_verification(backup_id, begun_us)

    def check_sizes(self) -> None:
        """Verify only the manifests, and the segments that are not listed with their size."""
        needed_by, sizes = self._read_manifests(), self._archive.store.sizes(SEGMENTS)
        for segment, backups in needed_by.items():
            if sizes.get(segment.name) != segment.size:
                self._read(segment, backups)

    def _read_manifests(self) -> dict[Segment, list[str]]:
        """By segment, the backups that need it."""
        needed_by: dict[Segment, list[str]] = {}
        for backup_id in list(self.findings):
            with self._reading(manifest_name(backup_id), [backup_id]):
                for segment in self._archive.manifest(backup_id).segments():
                    needed_by.setdefault(segment, []).append(backup_id)
        return needed_by

    def _verified_before(self) -> tuple[set[str], int]:
        """The files that may be skipped, and the time at which they were intact."""
        if self._is_bounded and (
            last := self._verdicts.last_verified_before(min(self.findings, default=""))
        ):
            backup_id, at_us = last
            with suppress(Corrupt, FileNotFoundError, Archived):
                return self._archive.manifest(backup_id).files() - self._verdicts.damaged, at_us
        return set(), 0

    def _read(self, segment: Segment, backups: list[str]) -> int:
        positions = 0
        if self._findings_of(backups):
            with self._reading(segment.name, backups):
                positions = sum(entry.count for entry in self._archive.entries(segment))
        return positions

    def _findings_of(self, backups: list[str]) -> list[Findings]:
        return [self.findings[backup_id] for backup_id in backups if backup_id in self.findings]

    @contextmanager
    def _reading(self, name: str, backups: list[str]) -> Iterator[None]:
        """Record the outcome of a read at once, so that it survives an interruption."""
        fault = ""
        try:
            yield
        except Archived:
            for findings in self._findings_of(backups):
                findings.archived.append(name)
            return
        except (Corrupt, FileNotFoundError) as error:
            fault = error.message if isinstance(error, Corrupt) else f"{name} is missing"
            for pruned in self.findings.keys() - self._archive.ids():  # a manifest goes before its files
                del self.findings[pruned]
            for findings in self._findings_of(backups):
                findings.faults.append(fault)
        if self._findings_of(backups):
            with self._recording():
                self._verdicts.record_file(name, fault)

    @contextmanager
    def _recording(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if self.is_recorded:
                note(
                    f"warning: the result cannot be recorded in {self._archive.destination}, so other"
                    f" commands will not know it ({error}). If a backup is damaged, take one with --full"
                )
            self.is_recorded = False
