"""Carries an unfinished page from one loop iteration to the next.

Looking up deletion states can take seconds for a page of few events, and callers rely on such a page being
complete. So the work *pauses* instead of ending the page, and the read is repeated with the same
`Continuation`. Each step advances, and returns the whole page so far.

Scavenging can rewrite the log during a pause. So a step finds its place in the indexes again, and applies
the newest committed deletions. A deletion that commits during a read affects only the rest of the page.
"""

from copy import copy

from allsource.storage.model.answers import StreamInfo
from allsource.storage.reading.deleted import DeletedSoFar
from allsource.storage.reading.runs import PageBuilder


class Continuation:
    """What the earlier steps of one read have found."""

    __slots__ = ("after", "bound", "deleted", "end_us", "examined", "infos", "is_paused", "number", "page")

    def __init__(self, end_us: int = 0) -> None:
        self.is_paused = False
        """Whether another step would extend the page."""
        self.end_us = end_us
        """When the caller settles for the page so far, or 0 if it has not decided."""
        self.page: PageBuilder | None = None
        self.bound = 0
        """The log index of the first step. The page has no later events."""
        self.number = 0
        """The version, position or tag number at which the next step starts."""
        self.infos: list[StreamInfo] = []
        self.examined = 0
        self.after = ""
        """A listing has found `infos` among the `examined` streams up to this name."""
        self.deleted: DeletedSoFar | None = None

    def copy(self) -> Continuation:
        """An equal continuation, which a step can extend without changing this one."""
        other = copy(self)
        other.infos = self.infos.copy()
        other.page = None if self.page is None else self.page.copy()
        other.deleted = None if self.deleted is None else self.deleted.copy()
        return other
