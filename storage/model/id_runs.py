"""Runs of ids, which let one part and one index row stand for up to 255 ids (rule 163). Pure.

The store indexes only the first id of a part, so each id that a caller gives begins one. But the ids of an
`EventBatch` differ only in their last byte, which counts up. A *run* is a part whose ids do that. It begins
with an *anchor*, an id whose last byte is 1, 17, 33 and so on. From 1 it can reach 255, and from any other
anchor the id before the next one. So the index is asked for an id and for at most two anchors.

A slice whose ids end in 14 to 40 has these parts: 14, 15, 16, the run 17 to 32, and the run 33 to 40.

The heads of other parts can look the same, so an append with runs has the mark `entry.RUNS_MARK`.
"""

from collections.abc import Sequence

from allsource.storage.model.entry import Append, Part, has_runs
from allsource.storage.model.events import ID_BYTES, split_ids

_STEP = 16
_BYTES = bytes(range(256))


def _room(first_id: bytes) -> int:
    """How many ids a run that begins with this id can have; 1 unless it is an anchor."""
    last = first_id[-1]
    return 255 if last == 1 else min(_STEP, 256 - last) if last % _STEP == 1 else 1


def _joined(first_id: bytes, count: int) -> bytes:
    joined, last = bytearray(first_id) * count, first_id[-1]
    joined[ID_BYTES - 1 :: ID_BYTES] = _BYTES[last : last + count]
    return bytes(joined)


def starts_of_parts(ids: Sequence[bytes]) -> list[int]:
    """Where the parts of these ids begin, so that each has one id or is a run."""
    starts, at = [], 0
    while at < len(ids):
        starts.append(at)
        count = min(_room(ids[at]), len(ids) - at)
        at += count if count > 1 and b"".join(ids[at : at + count]) == _joined(ids[at], count) else 1
    return starts


def is_run(first_id: bytes, count: int) -> bool:
    """Whether a part of an append with runs is one."""
    return 1 < count <= _room(first_id)


def known_ids(first_id: bytes, count: int) -> tuple[bytes, ...]:
    """The ids by which the store recognizes a part of an append with runs."""
    return split_ids(_joined(first_id, count)) if is_run(first_id, count) else (first_id,)


def anchors_of(event_id: bytes) -> list[bytes]:
    """The other ids with which a run that has this id can begin."""
    last = event_id[-1]
    candidates = (1, last - (last - 1) % _STEP) if last > _STEP else (1,)
    return [event_id[:-1] + _BYTES[each : each + 1] for each in candidates if each < last]


def is_later_in_run(first_id: bytes, count: int, event_id: bytes) -> bool:
    """Whether a part of an append with runs has the id after its first event."""
    is_near = 0 < event_id[-1] - first_id[-1] < count
    return is_near and event_id[:-1] == first_id[:-1] and is_run(first_id, count)


def length_of_run(append: Append, anchor: bytes) -> int:
    """The number of ids of the append's run that begins with this id; 0 if it has no such run."""
    for part in append.parts if has_runs(append.marks) else ():
        if part.first_id == anchor and is_run(anchor, part.count):
            return part.count
    return 0


def single_parts(part: Part) -> list[Part]:
    """A part of an append with runs, as a hollow part for each id if it is a run. Each lists the types
    of the whole run."""
    if not is_run(part.first_id, part.count):
        return [part]
    number = part.first_tag_number
    return [
        Part(part.stream, part.first_version + at, 1, event_id, number and number + at, part.types, ())
        for at, event_id in enumerate(known_ids(part.first_id, part.count))
    ]
