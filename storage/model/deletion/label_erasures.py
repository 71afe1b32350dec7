"""What the store knows of its erasures by label, and which deleted events they may have missed (rule 157).

A search finds no deleted event, and no label is kept for later. So only times are recorded, as marks of
partition 0: a client moves `LABEL_ERASURE_MARK`, and its node adds the marks of what the erasure covers.
"""

from bisect import bisect_right
from collections.abc import Iterable
from operator import itemgetter

from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.deletion.taken import Taken
from allsource.storage.model.entry import Mark

EVERYWHERE_MARK = f"{LABEL_ERASURE_MARK}/everywhere"
"""The time of the last erasure that was not limited to namespaces."""
LIMITED_MARK = f"{LABEL_ERASURE_MARK}/limited"
"""The time of the last one that was."""


def namespace_mark(namespace: str) -> str:
    """The name of the mark with the time of the last erasure that was limited to this namespace."""
    return f"{LIMITED_MARK}/{namespace}"


def with_coverage(mark: Mark, scope: ErasureScope | None, now_us: int) -> tuple[Mark, ...]:
    """The move of `LABEL_ERASURE_MARK` by a user with this scope, and the marks that move with it. A
    client's slow clock must not date the erasure before a deletion, so the node's time counts too."""
    mark = mark._replace(position=max(mark.position, now_us))
    names = [EVERYWHERE_MARK] if scope is None else [LIMITED_MARK, *map(namespace_mark, scope.namespaces)]
    return mark, *(mark._replace(name=name) for name in names)


class RecordTimes:
    """The versions and timestamps of some deletion records of a partition."""

    def __init__(self, records: Iterable[tuple[int, int]]) -> None:
        self._records = sorted(records)

    def may_be_missed(self, taken: Taken, erased_us: int, after: int = 0) -> bool:
        """Whether a record after the version `after` may have deleted labelled ones of these events by the
        time of an erasure. A record that scavenging has removed is no older than the one before it."""
        if taken.erased or not taken.labelled_in or taken.record <= after or not erased_us:
            return False
        at = bisect_right(self._records, max(taken.labelled_in, after + 1), key=itemgetter(0))
        return not at or self._records[at - 1][1] <= erased_us
