"""Selects the parts of entries that a read wants, using only their headers.

A part's header names its stream and lists its event types, so an unwanted part is skipped without decoding
its events. A wanted part is returned in whole chunks, which can also hold events of other types.
"""

from __future__ import annotations

from collections.abc import Collection

from allsource.storage.model.entry import Part


class Filter:
    """A filter by event type and stream prefix. Without arguments, it matches everything."""

    __slots__ = ("_not_types", "_prefix", "_types", "matches_all")

    def __init__(
        self, types: Collection[str] = (), not_types: Collection[str] = (), prefix: str = ""
    ) -> None:
        self._types = frozenset(types)
        self._not_types = frozenset(not_types)
        self._prefix = prefix
        self.matches_all = not (types or not_types or prefix)

    def wants(self, part: Part) -> bool:
        """Whether this part may contain a matching event."""
        if self.matches_all:
            return True
        return (
            part.stream.startswith(self._prefix)
            and (not self._types or not self._types.isdisjoint(part.types))
            and (not self._not_types or not self._not_types.issuperset(part.types))
        )


EVERYTHING = Filter()
