"""Which copy of each partition this data directory holds, remembered over crashes.

A copy that begins anew is another replica (`cluster.membership.replica_names`): it has forgotten what the one
before it promised. So the new number and the empty log come together, in one step (`Storage.drop`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol

_COPY = "copy/"
_DAMAGED = "damaged/"
_NONE = b"-"


class Store(Protocol):
    """The part of `Storage` that this needs."""

    def get_meta(self, key: str) -> bytes | None: ...

    def drop(self, *partitions: int, meta: Mapping[str, bytes] | None = None) -> None: ...


def founding_copies(partitions: Iterable[int], number: int = 0) -> dict[str, bytes]:
    """What a founder writes down of the partitions that it keeps, for `put_meta`. Their `number` is 0
    unless they were restored."""
    return {f"{_COPY}{partition}": b"%d" % number for partition in partitions}


class LocalReplicas:
    """See the module's page. `kept`: by partition, the number of the copy that is here."""

    def __init__(self, store: Store, partitions: int) -> None:
        """`partitions`: how many there are, that of the map included."""
        self._store = store
        said = {
            partition: store.get_meta(f"{_COPY}{partition}") or _NONE for partition in range(partitions)
        }
        self.kept = {partition: int(copy) for partition, copy in said.items() if copy != _NONE}

    def begin(self, copies: Mapping[int, int]) -> None:
        """Hold these new, empty copies, `partition -> number`, in the place of whatever is here. Raises
        `DiskFull` where there is no room for that, and wants to be called again."""
        self._replace({partition: b"%d" % copy for partition, copy in copies.items()})
        self.kept.update(copies)

    def give_up(self, partitions: Iterable[int]) -> None:
        """Hold nothing of these partitions any more. Raises as `begin`."""
        given_up = [partition for partition in partitions if partition in self.kept]
        self._replace(dict.fromkeys(given_up, _NONE))
        for partition in given_up:
            del self.kept[partition]

    def _replace(self, said: Mapping[int, bytes]) -> None:
        """All at once: when members have joined, a dozen copies may be over in the same moment, and the
        node waits for the disk."""
        if said:
            meta = {f"{_COPY}{partition}": copy for partition, copy in said.items()}
            meta.update({f"{_DAMAGED}{partition}": b"" for partition in said})
            self._store.drop(*(partition for partition in said if partition in self.kept), meta=meta)
