"""Namespaces: which streams, tags and groups belong to a team.

A namespace is only a set of prefixes. No name is rewritten, and the log does not mention namespaces.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from allsource.storage.model.partition import SYSTEM_PREFIX
from allsource.storage.model.stream_names.snapshots import USUAL

NAMESPACES_MAX = 256
PREFIXES_MAX = 12
"""The most prefixes of one namespace. One read can then select all its `stream_prefixes`."""
PREFIX_BYTES_MAX = 48
"""It leaves room for a group's name, and survives the shortening of a snapshot stream's name."""
SCHEDULES = "schedule-"
"""What precedes a schedule's name in that of its stream."""
QUOTA_WARNING_PERCENT = 80
WAITING_QUOTAS = 3
WAITING_BYTES_MIN = 1 << 20
IMPORT_MARKS, OUTBOX_MARKS = "import:", "outbox:"
"""What the marks of imports and relays begin with. In a namespace, one of its prefixes comes first."""
RESERVED = (
    SYSTEM_PREFIX,
    "(",
    USUAL,
    SCHEDULES,
    "allsource:",
    "erasure:",
    IMPORT_MARKS,
    OUTBOX_MARKS,
    "group/",
)
"""What the names of the store's own streams and marks begin with. A snapshot stream has `(` for `{`."""


class Namespace(NamedTuple):
    """What one team owns."""

    name: str
    prefixes: tuple[str, ...]
    """What the names of its streams, tags and groups begin with."""
    quota_bytes: int | None = None

    @property
    def name_prefixes(self) -> tuple[str, ...]:
        """For streams and marks, whose names can also begin with a tag, as in `{shop-7}/cart`."""
        return (*self.prefixes, *["{" + prefix for prefix in self.prefixes])

    @property
    def stream_prefixes(self) -> tuple[str, ...]:
        """For all its streams, including those of snapshots and schedules."""
        names = self.name_prefixes
        snapshots = [USUAL + prefix.replace("{", "(") for prefix in names]
        return (*names, *snapshots, *[SCHEDULES + prefix for prefix in self.prefixes])


def bare_name(name: str) -> str:
    """A stream's name or prefix without what `Namespace.stream_prefixes` put before a prefix. Empty if the
    name ends within that."""
    derived = "{", USUAL + "(", USUAL, SCHEDULES
    if any(each.startswith(name) for each in derived):
        return ""
    return next((name.removeprefix(each) for each in derived if name.startswith(each)), name)


def waiting_max(quota_bytes: int) -> int:
    """How many removed bytes of a namespace may wait for a backup or a scavenge (rule 160)."""
    return max(WAITING_QUOTAS * quota_bytes, WAITING_BYTES_MIN)


def is_near_hold(waiting_bytes: int, quota_bytes: int | None) -> bool:
    """Whether so many waiting bytes call for a warning."""
    return quota_bytes is not None and 100 * waiting_bytes >= QUOTA_WARNING_PERCENT * waiting_max(
        quota_bytes
    )


def overlap(one: str, other: str) -> bool:
    """Whether a name can begin with both prefixes."""
    return one.startswith(other) or other.startswith(one)


class Namespaces:
    """The namespaces of a cluster. No two overlap."""

    def __init__(self, namespaces: Iterable[Namespace] = ()) -> None:
        self._by_name = {each.name: each for each in namespaces}
        self._by_prefix = {prefix: each for each in self for prefix in each.stream_prefixes}
        self._lengths = sorted(set(map(len, self._by_prefix)))

    def __iter__(self) -> Iterator[Namespace]:
        return iter(self._by_name.values())

    def __len__(self) -> int:
        return len(self._by_name)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Namespaces) and self._by_name == other._by_name

    def __hash__(self) -> int:
        return hash(frozenset(self))

    def named(self, name: str) -> Namespace | None:
        """The namespace of this name."""
        return self._by_name.get(name)

    def owning(self, name: str) -> Namespace | None:
        """The namespace of a stream, a tag or a group. A group's own streams belong to none."""
        for length in self._lengths:
            if (found := self._by_prefix.get(name[:length])) is not None:
                return found
        return None


NO_NAMESPACES = Namespaces()


def own_prefixes(prefixes: Sequence[str]) -> list[str]:
    """The prefixes to show a user: without those that `stream_prefixes` derives from another of them."""
    derived = {each for prefix in prefixes for each in Namespace("", (prefix,)).stream_prefixes[1:]}
    return [prefix for prefix in prefixes if prefix not in derived]
