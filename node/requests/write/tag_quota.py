"""How much a user may store under one tag (`tag_bytes` in the file of users), and how much it has.

The sum is a mark of the partition, which each append of the user moves as it happens. So every replica has
it, whoever leads next goes on with it, and what is truncated does not count. Only users that have the limit
are counted, from their first append under it on.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Protocol

from allsource.storage.model.entry import Append, Mark, NewAppend
from allsource.storage.model.errors import AccessDenied
from allsource.storage.model.log import MarkAt
from allsource.storage.model.partition import OWN, STREAM_ID_BYTES_MAX, tag_of

LIMIT = "tag_bytes"


class Marks(Protocol):
    """The part of a `LogView` that it reads."""

    def mark(self, name: str) -> MarkAt | None: ...


def mark_of(user: str, tag: str) -> str:
    """The mark whose position is how many bytes the user has stored under the tag."""
    name = f"{OWN}stored/{user}/{tag}"
    if len(name.encode()) <= STREAM_ID_BYTES_MAX:
        return name
    return f"{OWN}stored/{blake2b(name.encode(), digest_size=16).hexdigest()}"


def counted(new: NewAppend, user: str, bytes_max: int, marks: Marks) -> NewAppend:
    """The append as it adds to the user's sums. Raises `AccessDenied` if one of them would be more than
    `bytes_max`."""
    added: dict[str, int] = {}
    for part in new.append.parts:
        if part.first_tag_number:
            tag = tag_of(part.stream)
            added[tag] = added.get(tag, 0) + sum([chunk.stored_size for chunk in part.chunks])
    moved = []
    for tag, size in added.items():
        name = mark_of(user, tag)
        before = marks.mark(name)
        stored = 0 if before is None else before.position
        if stored + size > bytes_max:
            raise AccessDenied(
                f"user {user} may store {bytes_max} bytes under a tag, and has stored {stored} under "
                f"{tag!r}: {size} more are too many",
                limit=LIMIT,
                tag=tag,
                stored=stored,
                most=bytes_max,
            )
        moved.append(Mark(name, stored + size, 0))
    return NewAppend(Append(new.append.parts, (*new.append.marks, *moved)), new.data)
