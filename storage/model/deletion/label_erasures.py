"""What the store knows of its erasures by label, and which deleted events they may have missed (rule 157).

A search finds no deleted event, and no label is kept for later. So only times are recorded, as marks of
partition 0. Each erasure moves `LABEL_ERASURE_MARK`, and its node adds those of what it covers (rule 158).

Those form a tree of prefixes, so they stay valid when a namespace is renamed or gets other prefixes. An
erasure within `ab` moves `_part_of("")`, `_part_of("a")`, `_part_of("ab")` and `_all_of("ab")`.
"""

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Collection, Iterable
from operator import itemgetter

from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.model.deletion.taken import Taken
from allsource.storage.model.entry import Mark
from allsource.storage.model.partition import STREAM_ID_BYTES_MAX
from allsource.storage.model.stream_names.import_marks import stream_digest
from allsource.storage.model.stream_names.namespaces import PREFIX_BYTES_MAX, bare_name

WITHIN = f"{LABEL_ERASURE_MARK}/within/"
"""With a prefix, a further mark in a client's move. It tells the node that the erasure was limited."""
_MARKS_MAX = 1000
"""One append can move a few more."""


def within_mark(prefix: str) -> str:
    """The name of that mark. A shorter prefix covers more, so a long one may be cut."""
    return (WITHIN + prefix).encode()[:STREAM_ID_BYTES_MAX].decode(errors="ignore").rstrip()


def _part_of(prefix: str) -> str:
    """The mark of the last erasure that was limited to some or all streams with this prefix."""
    return f"{LABEL_ERASURE_MARK}/part/{stream_digest(prefix)}"


def _all_of(prefix: str) -> str:
    """The mark of the last erasure that covered all streams with this prefix."""
    return f"{LABEL_ERASURE_MARK}/all/{stream_digest(prefix)}"


def _marks_for(prefixes: Collection[str]) -> set[str]:
    """The marks of a limited erasure. If they are too many, shorter prefixes cover more streams. The result
    is empty if those cover all."""
    for length in range(PREFIX_BYTES_MAX, 0, -1):
        bare = {bare_name(prefix)[:length] for prefix in prefixes}
        parts = {each[:end] for each in bare for end in range(len(each) + 1)}
        if "" not in bare and len(bare) + len(parts) <= _MARKS_MAX:
            return {*map(_all_of, bare), *map(_part_of, parts)}
    return set()


class LabelErasureTimes:
    """Reads and caches the marks. `newest_us` is the position of `LABEL_ERASURE_MARK`, and `read` returns
    that of another mark."""

    def __init__(self, newest_us: int, read: Callable[[str], Awaitable[int]]) -> None:
        self.newest_us, self._read = newest_us, read
        self._positions: dict[str, int] = {}

    async def within(self, prefixes: Iterable[str]) -> int:
        """The time of the last erasure that concerns a stream with one of these prefixes, or 0."""
        time_us = await self._everywhere_us()
        for prefix in set(map(bare_name, prefixes)):
            for end in range(len(prefix) + 1):
                if (part_us := await self._position(_part_of(prefix[:end]))) <= time_us:
                    break
                all_us = part_us if end == len(prefix) else await self._position(_all_of(prefix[:end]))
                time_us = max(time_us, all_us)
        return time_us

    async def moves(self, newest: Mark, prefixes: Collection[str]) -> tuple[Mark, ...]:
        """This move of `LABEL_ERASURE_MARK`, and those that go with it. No prefixes mean all streams."""
        if not (names := _marks_for(prefixes)):
            return newest, newest._replace(name=_all_of(""))
        marks = [newest, *(newest._replace(name=name) for name in sorted(names))]
        if (everywhere_us := await self._everywhere_us()) > await self._position(_all_of("")):
            marks.append(Mark(_all_of(""), everywhere_us, newest.generation))
        return tuple(marks)

    async def _everywhere_us(self) -> int:
        """Release 0.13 and stores without nodes move only `LABEL_ERASURE_MARK`, which then covers all."""
        if not self.newest_us or self.newest_us > await self._position(_part_of("")):
            return self.newest_us
        return await self._position(_all_of(""))

    async def _position(self, name: str) -> int:
        if name not in self._positions:
            self._positions[name] = await self._read(name)
        return self._positions[name]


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
