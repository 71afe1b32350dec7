"""The file ERASURES, in which a node tells its checkpoints of the erasures since (rule 145)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from allsource.storage.files.durable import explained, write_durably
from allsource.storage.interface import Storage
from allsource.storage.model.errors import Corrupt

ERASURES = "ERASURES"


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


def undone_erasures(checkpoint: Path, log_end: Callable[[int], tuple[Storage, int]]) -> list[int]:
    """The partitions whose restored logs would lack an erasure. `log_end` returns the store with a
    partition's log and its last index."""

    def next_position(partition: int) -> int:
        storage, index = log_end(partition)
        return storage.entries_at(partition, [index])[0].next_position if index else 1

    return [
        partition
        for partition, position in sorted(read_erasures(checkpoint).items())
        if 1 < next_position(partition) <= position  # a log without events has nothing to bring back
    ]
