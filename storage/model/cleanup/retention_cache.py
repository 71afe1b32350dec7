"""Keeps what retention knows about a partition in the store's metadata, so that a restart repeats little.

A value describes the committed log up to one entry. It stays true however long it is not updated, as while
another node leads. It is ignored if the policy or its set of streams has changed, if the store was
restored, or if the log lacks that entry.
"""

from collections import Counter
from collections.abc import Generator, Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Protocol

import msgspec

from allsource.storage.model.cleanup.pace import Pace
from allsource.storage.model.deletion.retention import Policies, RetentionPolicy
from allsource.storage.model.entry import Entry
from allsource.storage.model.errors import Unavailable
from allsource.storage.model.recovery.forced import RESTORED

SAVE_AFTER = 1000
"""A value is stored once its loss would repeat the work for about this many events."""


class CacheStore(Protocol):
    """The part of `Storage` that the cache uses."""

    def entries(self, partition: int, first: int, last: int, bytes_max: int) -> list[Entry]: ...

    def get_meta(self, key: str) -> bytes | None: ...

    def stage_meta(self, values: Mapping[str, bytes]) -> None: ...


class RetentionCache[Value]:
    """One policy's values of one kind, by partition. Without `saves`, it only reads them."""

    def __init__(
        self,
        store: CacheStore,
        name: str,
        kind: type[Value],
        policies: Policies,
        policy: RetentionPolicy,
        pace: Pace,
        *,
        saves: bool,
    ) -> None:
        self._store = store
        self._kind = kind
        self._read = pace.read
        self._saves = saves
        self._key = f"retention-{name}/{sha256(policy.prefix.encode()).hexdigest()[:16]}/"
        nested = sorted(other.prefix for other in policies if other.prefix.startswith(policy.prefix))
        self._scope = (policy.age_us, policy.max_count, policy.size, nested)
        self._unsaved: Counter[int] = Counter()

    def load(self, partition: int) -> Generator[None, None, tuple[int, Value] | None]:
        """The log index that the stored value describes, and the value; None if there is no valid one."""
        stored = yield from self._read(self._store.get_meta, f"{self._key}{partition}")
        try:
            index, digest, value = msgspec.msgpack.decode(stored or b"", type=tuple[int, bytes, bytes])
            if digest == (yield from self._read(self._digest, partition, index, value)):
                return index, msgspec.msgpack.decode(value, type=self._kind)
        except msgspec.DecodeError:  # absent, or in another form
            pass
        return None

    def update(self, partition: int, index: int, value: Value, work: int) -> Iterator[None]:
        """Count the work that led to this value, and store the value if that is due."""
        self._unsaved[partition] += work
        if self._saves and index and self._unsaved[partition] >= SAVE_AFTER:
            encoded = msgspec.msgpack.encode(value)
            digest = yield from self._read(self._digest, partition, index, encoded)
            stored = msgspec.msgpack.encode((index, digest, encoded))
            with suppress(Unavailable):  # retention must continue on a full disk
                self._store.stage_meta({f"{self._key}{partition}": stored})
                del self._unsaved[partition]

    def _digest(self, partition: int, index: int, value: bytes) -> bytes:
        """Covers a value and all that it depends on. An index and a term identify a log's beginning."""
        terms = [entry.term for entry in self._store.entries(partition, index, index, 0)]
        facts = (self._scope, self._store.get_meta(RESTORED), index, terms, value)
        return sha256(msgspec.msgpack.encode(facts)).digest()
