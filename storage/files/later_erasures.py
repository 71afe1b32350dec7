"""The file ERASURES, in which a node tells its checkpoints of the erasures since (rule 145)."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from allsource.storage.files.durable import explained, write_durably
from allsource.storage.interface import Storage
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import TYPES, record_in
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.partition import deletions_stream

ERASURES = "ERASURES"


class Origin(NamedTuple):
    """The store that a checkpoint was taken of. It has the erasures that a killed node did not record."""

    storage: Storage
    partitions: int


def read_erasures(checkpoint: Path) -> dict[int, int]:
    """By partition, the position of the newest erasure that the checkpoint's node has known."""
    path = checkpoint / ERASURES
    with explained(path, "read"):
        try:
            return msgspec.json.decode(path.read_bytes(), type=dict[int, int])
        except FileNotFoundError:
            return {}
        except ValueError as error:
            raise Corrupt(f"{path} is unreadable: {error}") from None


def add_erasures(checkpoint: Path, positions: Mapping[int, int]) -> None:
    """Record these erasures. Those of other partitions stay, because their replicas may have moved."""
    known = read_erasures(checkpoint)
    if (new := {**known, **positions}) != known:
        draft = checkpoint / f"{ERASURES}.new"
        write_durably(draft, msgspec.json.encode(new) + b"\n")
        draft.replace(checkpoint / ERASURES)


def has_erasure(storage: Storage, partition: int, partitions: int, position: int) -> bool:
    """Whether a log has an erasure at this position or later. Raises `Corrupt`."""
    stream, version = deletions_stream(partition, partitions), NUMBER_MAX
    while version and (slices := storage.slices(partition, stream, version, forward=False, slices_max=100)):
        for index in dict.fromkeys(each.index for each in slices):
            (entry,) = storage.entries_at(partition, [index])
            if entry.next_position <= position:
                return False
            for located in entry.located_parts():
                part = located.part
                is_erasure = part.stream == stream and TYPES["erase"] in part.types and part.chunks
                if is_erasure and record_in(entry.chunks(located)[0])[1].is_notice:
                    return True
        version = slices[-1].first_version - 1
    return False


def undone_erasures(
    checkpoint: Path, log_end: Callable[[int], tuple[Storage, int]], origin: Origin | None = None
) -> list[int]:
    """The partitions whose restored logs would lack an erasure. `log_end` returns the store with a
    partition's log and its last index."""

    def next_position(partition: int) -> int:
        storage, index = log_end(partition)
        return storage.entries_at(partition, [index])[0].next_position if index else 1

    def is_undone(partition: int) -> bool:
        if (position := next_position(partition)) == 1:  # a log without events has nothing to bring back
            return False
        if position <= recorded.get(partition, 0):
            return True
        with suppress(Corrupt):  # that may be the reason for the restore
            return origin is not None and has_erasure(
                origin.storage, partition, origin.partitions, position
            )
        return False

    recorded = read_erasures(checkpoint)
    return list(filter(is_undone, range(origin.partitions) if origin else sorted(recorded)))
