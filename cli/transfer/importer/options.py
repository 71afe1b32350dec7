"""The options of one run of `import`."""

from dataclasses import dataclass, field
from typing import Literal

from allsource.cli.transfer.stream_state.erasures import NONE_NAMED, NamedErasures

Index = Literal["auto", "all", "first"]
"""Which event ids the cluster indexes: all but evidently random ones, all, or as few as possible."""


@dataclass(frozen=True)
class Options:
    """Each field but the last two is a flag of the command, and has its help text in `load`."""

    again: bool = False
    behind: bool = False
    partial: bool = False
    undelete: bool = False
    unverified: bool = False
    handle_again: tuple[str, ...] = ()
    skip_deleted: bool = False
    skip_edited: bool = False
    new_events: bool = False
    assume_deleted: tuple[str, ...] = ()
    assume_new: tuple[str, ...] = ()
    skip_timers: bool = False
    keep_times: bool = False
    new_times: bool = False
    unordered: bool = False
    sort: bool = False
    index: Index = "auto"
    keep_ids: bool | None = None
    """True for `--keep-ids`, False for `--forget-ids`, and None without either."""
    named_erasures: NamedErasures = NONE_NAMED
    """Set by the command `undelete`."""
    originals_until: dict[str, int] = field(default_factory=dict)
    """Set by the command `undelete`, for `KnownDeletions`."""

    @property
    def has_chosen_times(self) -> bool:
        """Whether the user has said which times the events get. An undeleted event needs a new one."""
        return self.keep_times or self.new_times or self.undelete

    @property
    def orders_causally(self) -> bool:
        """Whether an export is sorted by its original times, and then stored with new ones (rule 135)."""
        return not (self.keep_times or self.unordered)

    @property
    def uses_marks(self) -> bool:
        """Whether a mark records the progress. With `keep_times`, moving the mark would advance its
        partition's time. With `undelete`, the mark would claim that skipped deletions are applied. Partial
        or sorted input lacks the export's sections."""
        return not (self.partial or self.keep_times or self.sort or self.undelete)
