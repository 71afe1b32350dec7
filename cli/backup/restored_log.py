"""One partition's log in a backup, and the entry at which a restore ends it."""

from collections.abc import Iterator
from itertools import takewhile

from allsource.cli.backup.archive import Archive
from allsource.cli.backup.finding_deletion import FoundDeletion
from allsource.cli.backup.manifest import LogEnd, Manifest, Segment
from allsource.storage.model.entry import GAP, Entry
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.recovery.before_deletion import appends_before

TRY_ANOTHER = "`allsource backup verify` shows which backups are intact, and --backup selects one"


class RestoredLog:
    """A log that ends at the time `until_us`, or with the backup if that is None. The constructor and the
    methods that read entries raise `Corrupt` or `Archived`."""

    def __init__(self, archive: Archive, manifest: Manifest, partition: int, until_us: int | None) -> None:
        self._archive = archive
        self.partition = partition
        self.all_segments = manifest.logs[partition]
        """Includes those after the restore point."""
        self.end = manifest.end(partition) if until_us is None else self._end_at(until_us)
        """The last entry that is restored whole."""
        self.partial: Entry | None = None
        """The next entry, if only its first appends are restored."""

    def _end_at(self, until_us: int) -> LogEnd:
        """The last entry that is not after `until_us`, or the gap that follows it."""
        end = LogEnd()
        for segment in self.all_segments:
            if segment.end.timestamp_us <= until_us:
                end = segment.end
                continue
            for entry in self.read(segment):
                if entry.timestamp_us <= until_us or entry.kind == GAP:  # a gap may begin before that time
                    end = LogEnd.at(entry)
                if entry.timestamp_us > until_us:
                    break
            break
        return end

    def end_before(self, found: FoundDeletion) -> None:
        """End just before a deletion. A time cannot express that, because entries can share a timestamp."""
        previous, index = LogEnd(), found.deletion.log_index
        for segment in self.all_segments:
            if segment.first <= index <= segment.end.index:
                for entry in self.read(segment):
                    if entry.index == index:
                        self.end = previous
                        self.partial = appends_before(entry, found.deletion, found.stream)
                        return
                    previous = LogEnd.at(entry)
            previous = segment.end

    @property
    def last_index(self) -> int:
        """The index of the last restored entry, whole or partial."""
        return self.partial.index if self.partial else self.end.index

    @property
    def may_be_scavenged(self) -> bool:
        """Whether records after the restore point may have removed something from the entries before it."""
        return any(segment.may_lack_data_as_of(self.end.index) for segment in self.all_segments)

    def segments(self) -> list[Segment]:
        """The segments with restored entries."""
        return [segment for segment in self.all_segments if segment.first <= self.last_index]

    def entries(self) -> Iterator[Entry]:
        """The restored entries."""
        for segment in self.segments():
            yield from self.entries_in(segment)

    def entries_in(self, segment: Segment) -> Iterator[Entry]:
        """The restored entries of one segment."""
        last, partial = self.last_index, self.partial
        if segment.end.index <= self.end.index:
            return self.read(segment)
        entries = takewhile(lambda entry: entry.index <= last, self.read(segment))
        return (partial if partial and entry.index == last else entry for entry in entries)

    def read(self, segment: Segment) -> Iterator[Entry]:
        """All entries of a segment, which may be of another backup."""
        try:
            yield from self._archive.entries(segment)
        except Corrupt as error:
            raise Corrupt(f"{error.message}; {TRY_ANOTHER}") from None
