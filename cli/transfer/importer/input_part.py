"""Buffers the lines of one export until `import` stores them.

Suppose that a stream's lines jump from version 3 to 7. Either the source has truncated the stream, or the
file has lost lines. Only the counts at the end of the section tell which, so everything from that *gap* on
is *held* in the buffer until then.
"""

from collections.abc import Container
from dataclasses import dataclass, field

from allsource.cli.transfer.export_format.lines import Header, SectionEnd, Stored
from allsource.cli.transfer.importer.causes import CausalOrder
from allsource.cli.transfer.importer.export_mark import ExportMark, Section
from allsource.cli.transfer.importer.stored_rows import StoredRows
from allsource.cli.transfer.importer.storing import Storing
from allsource.cli.transfer.stream_state.deletions import DeletedLine, InputStreams, Removal
from allsource.cli.transfer.stream_state.timers import InputTimers
from allsource.storage.model.deletion.deletions import DeletionState


@dataclass
class InputPart:
    """One of the exports in the input, or the events before the first export's header."""

    header: Header | None
    storing: Storing
    """Writes the items to the cluster."""
    streams: InputStreams
    """Remembers event ids. Its `remove` returns a deletion with the ids of the removed events."""
    whole: bool
    """Whether the export has whole streams, so that a gap in the versions implies a truncation."""
    timers: InputTimers
    uncompared: StoredRows | None = None
    """Collects the events that must be compared with their streams before they are stored (rule 140)."""
    with_losses: Container[str] = ()
    """The streams for which an export needs that: those that had deleted events before the import."""
    is_own_export: bool = False
    """Whether the export comes from the cluster that imports it."""
    order: CausalOrder | None = None
    """The queue that sorts the items by their original times, if they get new times (rule 135)."""
    is_finished: bool = False
    """Whether a run of `export` has ended since the last event. If a pipe then pauses, the import stores
    the export without waiting for more."""
    mark: ExportMark | None = None
    """Records the progress in the cluster, if this export can be resumed (rule 136)."""
    resumes_after: Section | None = None
    """The last section that an earlier import stored. None once the reader is past that section."""
    skipped_events: int = 0
    """The number of events that the reader has skipped because the earlier import stored them."""
    size: int = 0
    """The bytes that were read, counting one line break per record."""
    items: list[Stored | Removal] = field(default_factory=list)
    """The buffered events and deletions."""
    last_section: Section | None = None
    """The last section that ends within `items`."""
    held_from: int | None = None
    """The index in `items` of the first unconfirmed gap."""
    held_at: int = 0
    """The value of `size` when that gap was read."""

    @property
    def held_bytes(self) -> int:
        return 0 if self.held_from is None else self.size - self.held_at

    def add(self, item: Stored) -> None:
        """Buffer an event. If versions are missing before it, first buffer the truncation that they
        imply."""
        self.is_finished = False
        if self.whole and self.streams.skips(item.stream, item.version):
            if self.held_from is None:
                self.held_from, self.held_at = len(self.items), self.size
            truncated = DeletionState(first_version=item.version)
            gap = Removal(item.stream, truncated, item.place, item.timestamp_us, is_inferred=True)
            self.items.append(self.streams.remove(gap))
        if item.version:  # 0 if the line has none
            self.streams.add(item.stream, item.version, item.event.id)
        if self.uncompared is not None and item.stream in self.with_losses:
            self.uncompared.add_exported(item)
        self.items.append(item)

    def section_end(self, end: SectionEnd) -> None:
        """Confirm that the gaps so far are truncations."""
        self.held_from = None
        self.streams.section_end()
        self.timers.section_end(end)

    def add_deletion(self, line: Removal | DeletedLine) -> None:
        """Buffer a deletion. A line with the ids of deleted events is instead kept for the truncation or
        deletion that covers them."""
        if isinstance(line, Removal):
            self.items.append(self.streams.remove(line))
        else:
            self.streams.add_deleted(line)

    def take_confirmed(self) -> list[Stored | Removal]:
        """Remove and return the items before the first unconfirmed gap."""
        count = len(self.items)
        if self.held_from is not None:
            count, self.held_from = self.held_from, 0
        confirmed, self.items = self.items[:count], self.items[count:]
        return confirmed

    def close(self) -> None:
        if self.order is not None:
            self.order.close()
