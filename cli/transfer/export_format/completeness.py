"""Checks that the input of `import` holds whole exports. Pure.

Every section ends in a cursor line, which counts the events and deletions before it, and says whether the
export continues. An export is whole if all counts are right, and it ends in a *closing* cursor line: one
that does not continue.
"""

from allsource.cli.transfer.export_format.lines import SectionEnd
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.printable import pluralize

_PARTIAL = "pass --partial"


class LinesMissing(InvalidRequest):
    """Lines were removed from an export, or added to it."""


class Completeness:
    """Follows the lines of the input. Each method raises `InvalidRequest` at a sign of missing lines."""

    def __init__(self) -> None:
        self.in_export = False
        """Whether an export's header was read. Input without a header can end at any line."""
        self.events = 0
        """The number of events in the current export."""
        self._deletions = 0
        self.is_whole = True
        """Whether the input could end here."""

    def header(self) -> None:
        """Another export begins."""
        if not self.is_whole:
            raise _cut_off("another export begins here, but the previous one")
        self.in_export, self.is_whole = True, False
        self.events = self._deletions = 0

    def event(self, count: int = 1) -> None:
        self.events += count
        self.is_whole = not self.in_export

    def deletion(self) -> None:
        self._deletions += 1
        self.is_whole = not self.in_export

    def timer(self) -> None:
        self.is_whole = not self.in_export

    def agrees_with(self, end: SectionEnd) -> bool:
        """Whether the counts in this section end match the lines so far."""
        return (end.count, end.deletions) == (self.events, self._deletions)

    def section_end(self, end: SectionEnd) -> None:
        if not self.in_export:
            raise LinesMissing(
                "this cursor line belongs to an export whose first line is missing. If you removed lines on"
                f" purpose, {_PARTIAL}"
            )
        if end.count != self.events:
            raise LinesMissing(
                f"the export had {pluralize(end.count, 'event')} up to this line, but the input has"
                f" {self.events:,}. If you removed or added lines on purpose, {_PARTIAL}"
            )
        if end.deletions != self._deletions:
            raise LinesMissing(
                f"the export's deletion lines up to this one number {end.deletions:,}, but the input has"
                f" {self._deletions:,}. If you removed or added lines on purpose, {_PARTIAL}"
            )
        self.is_whole = not end.continues

    def end(self) -> None:
        """The input has ended."""
        if not self.is_whole:
            raise _cut_off("the input ends here, but the export")


def _cut_off(what: str) -> InvalidRequest:
    return InvalidRequest(
        f"{what} lacks its closing cursor line, so it is cut off. Copy it again, or finish it by repeating"
        f" `allsource export`, and then repeat the import. If you edited it on purpose, {_PARTIAL}"
    )
