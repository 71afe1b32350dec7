"""What the cluster's deletion records say about its streams, as far as an import has read them.

Suppose that an event is exported, then erased, and then deleted with its stream. The export still has the
data, so `--undelete` must bring the event back as erased. If the records cannot show which event an erasure
has covered, the import stops.
"""

from collections.abc import Sequence

from allsource.cli.transfer.destination import Destination, StreamMismatch, at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.records import DeletionRecord
from allsource.cli.transfer.stream_state.erasures import Erasures, NamedErasures
from allsource.cli.transfer.stream_state.later_lines import LaterLines
from allsource.storage.model.deletion.deletions import INTACT, DeletionState

_MISSED_BY_LABEL = (
    "this event has labels, and an erasure by label may have missed it because it was deleted. Pass"
    " --undelete-unverified to bring back all such events, and then repeat the erasures by label"
)


class KnownDeletions:
    """Caches the streams' deletion states, and keeps `--undelete` from bringing back erased data.

    `later` describes the input's later lines. With `by_version`, an event has the same version in the input
    and in the cluster, unless it is an undeleted copy.
    """

    def __init__(
        self, destination: Destination, later: LaterLines, named: NamedErasures, *, by_version: bool
    ) -> None:
        self.states: dict[str, DeletionState] = {}
        """The states of the streams that have deleted events."""
        self.emptied: set[str] = set()
        """The streams that the cluster has deleted as a whole, or whose timers it has erased."""
        self.read_until: dict[int, int] = {}
        """By partition, the version up to which its deletion stream has been read."""
        self.originals_until: dict[str, int] = {}
        """By stream, the version up to which no erased event is a copy of another event of the input."""
        self._destination, self._later, self._by_version = destination, later, by_version
        self._erased: dict[str, DeletionState] = {}
        self._erased_elsewhere: dict[str, DeletionState] = {}
        """By stream, the erased versions whose events can have other versions in the input."""
        self._erased_late: dict[str, int] = {}
        """By stream, the highest version that was erased after its deletion. It may have held a copy."""
        self._erasures = Erasures(destination, named)

    def state_of(self, stream: str) -> DeletionState:
        """The stream's deletions as of the last `refresh`; `INTACT` if it had no deleted events."""
        return self.states.get(stream, INTACT)

    def erased_in(self, stream: str) -> DeletionState:
        """The state that has only the stream's erasures, including those of deleted versions."""
        return self._erased.get(stream, INTACT)

    async def refresh(self, partition: int) -> list[str]:
        """Read the partition's new deletion records, and return their streams."""
        first = self.read_until.setdefault(partition, 0) + 1
        new = await self._destination.records(partition, first)
        self.read_until[partition] = new.version
        self._add(new.records)
        return [record.stream for record in new.records]

    def _add(self, records: Sequence[DeletionRecord]) -> None:
        erased: dict[str, list[tuple[int, int]]] = {}
        elsewhere: dict[str, list[tuple[int, int]]] = {}
        for record in records:
            stream, state = record.stream, record.state
            if state.first_version > 1:
                self.states[stream] = state
            # A record that removes no event has erased only timers.
            if state.deleted_at or state == INTACT:
                self.emptied.add(stream)
            # Both hold (first, last) ranges of versions. `erased_deleted` were erased after their deletion.
            if ranges := state.erased + record.erased_deleted:
                erased.setdefault(stream, []).extend(ranges)
            if record.erased_deleted:
                _, highest = record.erased_deleted[-1]
                self._erased_late[stream] = max(highest, self._erased_late.get(stream, 0))
            # With `by_version`, only a copy has another version, and only a deletion leads to copies.
            if self._by_version:
                ranges = state.erased if state.first_version > 1 else ()
            if ranges:
                elsewhere.setdefault(stream, []).extend(ranges)
        for known, new in ((self._erased, erased), (self._erased_elsewhere, elsewhere)):
            for stream, new_ranges in new.items():
                known[stream] = known.get(stream, INTACT).with_erased(new_ranges)

    async def checked_for_erasure(
        self, incoming: Stored, state: DeletionState, *, unverified: bool
    ) -> Stored:
        """The event to undelete, without its data if it was erased. Raises `StreamMismatch` if that is
        uncertain, unless the user accepts `unverified` events."""
        if self._is_erased(incoming, state) or self._erasures.named.covering(incoming.labels):
            return incoming.erased()
        if unverified or incoming == incoming.erased():  # the line has nothing left to erase
            return incoming
        stream = incoming.stream
        # An erasure may have covered the event at another version, or a copy that was undeleted after the
        # export. An erasure that an import has applied may concern it too.
        first, last = self.originals_until.get(stream, 0) + 1, state.first_version - 1
        at_other_version = first <= last and self._erased_elsewhere.get(stream, INTACT).blanks(first, last)
        as_copy_after_export = self._erased_late.get(stream, 0) > self._later.last_version(incoming)
        if (
            at_other_version
            or as_copy_after_export
            or await self._erasures.is_imported(stream, incoming.version)
        ):
            raise at_line(incoming.place, _may_be_erased(stream))
        lowest_version = incoming.version if self._by_version else 1
        # The last erasure by label could not find the versions up to `missed_by_label`: they were deleted.
        if incoming.labels and lowest_version <= await self._erasures.missed_by_label(stream):
            raise at_line(incoming.place, StreamMismatch(_MISSED_BY_LABEL))
        return incoming

    def _is_erased(self, incoming: Stored, state: DeletionState) -> bool:
        """Whether a deleted event is certainly erased. If its version here is unknown, all deleted versions
        of the stream must be erased."""
        # `blanks` says whether any of these versions is erased, and `blanks_all` whether all are.
        erased, version = self.erased_in(incoming.stream), incoming.version
        if self._by_version and 0 < version < state.first_version:
            return erased.blanks(version, version) or self._later.has_erased_copy(incoming, erased)
        return erased.blanks_all(1, state.first_version - 1)


def _may_be_erased(stream: str) -> StreamMismatch:
    return StreamMismatch(
        f"stream {stream!r} has had an erasure that may cover this deleted event. Pass"
        " --undelete-unverified to bring back all such events, and then repeat the erasure"
    )
