"""A cache of decoded log entries, in front of storage.

The newest entries are read most. Fetching an entry and decoding its headers is the main cost of a short
read. An entry holds all the appends of one loop iteration, so ten single events of a stream can mean ten
entries with a thousand appends.

Caching an entry that is never read costs more than fetching one (see `Doorkeeper`). So new entries are
cached only for partitions that are being read, and an old entry is cached the second time a page fetches
it.

Invariant: only *committed* entries are cached (`offer`, `at`). They never change, so neither truncation nor
a change of leader invalidates the cache. Only a forced recovery replaces them, with the whole replica.
"""

from collections.abc import Sequence

from allsource.storage.interface import Storage
from allsource.storage.model.entry import Entry
from allsource.storage.model.recent import Doorkeeper, Recent

ENTRIES_BYTES_MAX = 16 << 20
"""Memory for each of the cache's two generations, shared by all partitions of a node."""
_ENTRY_SHARE = 16
"""An entry larger than 1/16 of a generation is not cached."""
KEPT_AFTER_A_READ = 16
"""How many new entries of a partition are cached after each read of that partition."""


class RecentEntries:
    """A read-through cache of committed entries, keyed by partition and log index. With a `bytes_max` of 0,
    it keeps none."""

    def __init__(self, store: Storage, bytes_max: int = ENTRIES_BYTES_MAX) -> None:
        self._store = store
        self.fetched_bytes = 0
        """Total memory of all entries ever fetched from storage."""
        self._entry_bytes_max = bytes_max // _ENTRY_SHARE
        self._recent: Recent[tuple[int, int], Entry] = Recent(bytes_max, _size_of)
        self._admission: Doorkeeper[tuple[int, int]] = Doorkeeper(bytes_max)
        self._to_keep: dict[int, int] = {}
        """By partition: how many more new entries to cache."""

    def offer(self, entry: Entry) -> None:
        """Cache a newly committed entry, if its partition was read recently."""
        left = self._to_keep.get(entry.partition, 0)
        if left:
            self._to_keep[entry.partition] = left - 1
            if _size_of(entry) <= self._entry_bytes_max:
                self._recent.put((entry.partition, entry.index), entry)

    def clear(self) -> None:
        """Forget all entries."""
        self._recent.clear()

    def get(self, partition: int, index: int) -> Entry | None:
        """The cached entry, or None."""
        return self._recent[partition, index]

    def rewritten(self, entry: Entry) -> Entry | None:
        """What scavenging has made of an entry since it was cached, or None if its appends are unchanged or
        gone. Raises `Corrupt`."""
        if not self._store.has_deletions:
            return None
        (stored,) = self._store.entries_at(entry.partition, [entry.index])
        return stored if stored.appends and stored != entry else None

    def at(
        self, partition: int, indexes: Sequence[int], *, in_passing: bool = False, bytes_max: int = 0
    ) -> list[Entry]:
        """The committed entries at these indexes, in the order given. Raises `Corrupt`.

        With `in_passing`, an entry is unlikely to be read again, and is cached only on its second fetch.
        With `bytes_max`, the result can end early, once that much memory was fetched from storage.
        """
        if not self._entry_bytes_max:
            fetched = self._fetch(partition, indexes, bytes_max)
            return _until_missing(indexes, [None] * len(indexes), fetched)
        self._to_keep[partition] = KEPT_AFTER_A_READ
        recent = self._recent
        known = [recent[partition, index] for index in indexes]
        missing = [index for index, entry in zip(indexes, known, strict=True) if entry is None]
        if not missing:
            return known  # type: ignore[return-value]  # None is not among them
        fetched = self._fetch(partition, missing, bytes_max)
        for index, entry in fetched.items():
            key, size = (partition, index), entry.memory_bytes
            if size <= self._entry_bytes_max and (not in_passing or self._admission.admits(key, size)):
                recent.put(key, entry)
        return _until_missing(indexes, known, fetched)

    def _fetch(self, partition: int, indexes: Sequence[int], bytes_max: int) -> dict[int, Entry]:
        """Read each entry once. Many slices of a page can lie in one entry of several megabytes, and the
        store returns a copy for each index."""
        distinct = list(dict.fromkeys(indexes))
        entries = self._store.entries_at(partition, distinct, bytes_max)
        self.fetched_bytes += sum([entry.memory_bytes for entry in entries])
        return dict(zip(distinct, entries, strict=False))


def _until_missing(
    indexes: Sequence[int], known: list[Entry | None], fetched: dict[int, Entry]
) -> list[Entry]:
    """The entry of each index, up to the first that is neither known nor fetched."""
    entries: list[Entry] = []
    for at, cached in enumerate(known):
        entry = fetched.get(indexes[at]) if cached is None else cached
        if entry is None:
            break
        entries.append(entry)
    return entries


def _size_of(entry: Entry) -> int:
    return entry.memory_bytes
