"""`Filter`: which parts of entries a read wants, by what their heads say.

Heads name a part's stream and each type of event in it once. So what nobody wants is passed over without a
look at its events; what is wanted is shown a chunk at a time, and may hold events of other types.
"""

from __future__ import annotations

from collections.abc import Collection

from allsource.storage.model.entry import Part


class Filter:
    """See the module's page. Nothing named: everything is wanted."""

    __slots__ = ("_not_types", "_prefix", "_types", "takes_all")

    def __init__(
        self, types: Collection[str] = (), not_types: Collection[str] = (), prefix: str = ""
    ) -> None:
        self._types = frozenset(types)
        self._not_types = frozenset(not_types)
        self._prefix = prefix
        self.takes_all = not (types or not_types or prefix)

    def wants(self, part: Part) -> bool:
        """Whether an event of this part may be wanted."""
        if self.takes_all:
            return True
        return (
            part.stream.startswith(self._prefix)
            and (not self._types or not self._types.isdisjoint(part.types))
            and (not self._not_types or not self._not_types.issuperset(part.types))
        )


EVERYTHING = Filter()
