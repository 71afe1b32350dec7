"""The ids of deleted appends, as an export and an import carry them to another cluster (rule 134).

An export lacks deleted events, so the import sends a deletion that *skips* their versions (rule 106), and
attaches the deleted parts. The leader writes them as *hollow* parts, which have versions, types and a first
id, but no data. The destination then recognizes a retry of a deleted append, as the source does.
"""

from typing import Annotated, NamedTuple

from msgspec import Meta

from allsource.storage.model.deletion.deletions import SKIP_MAX, Deletion
from allsource.storage.model.errors import InvalidRequest, TooLarge
from allsource.storage.model.events import check_event_type
from allsource.storage.model.packing import Natural

SKIPPED_TYPE = "$Skipped"
"""The type of a hollow part that only marks an end of the skipped versions. No append had its id."""
PARTS_MAX = 250
"""The most parts that one deletion carries."""
PART_EVENTS_MAX = 100_000
"""The highest `limits.append_events_max`. It keeps the positions of an entry within 32 bits."""


class DeletedPart(NamedTuple):
    """The deleted events that an append had added to a stream. Only the first one's id is known."""

    first_version: Annotated[int, Meta(ge=1, le=SKIP_MAX)]
    events: Annotated[int, Meta(ge=1, le=PART_EVENTS_MAX)]
    first_id: Annotated[bytes, Meta(min_length=16, max_length=16)]
    types: Annotated[tuple[str, ...], Meta(min_length=1, max_length=PART_EVENTS_MAX)]

    @property
    def last_version(self) -> int:
        return self.first_version + self.events - 1

    @property
    def size(self) -> int:
        """Its approximate size on the wire, in bytes."""
        return 32 + sum([len(type_) + 2 for type_ in self.types])


class Remembered(NamedTuple):
    """The deleted parts that an imported deletion carries. They ascend, and lie in the versions that it
    skips.

    The ids identify retries during the deduplication window, which normally starts at the deletion. If an
    import backdates the deletion, the window starts at `from_us` instead.
    """

    parts: Annotated[tuple[DeletedPart, ...], Meta(max_length=PARTS_MAX)]
    from_us: Natural


def check_remembered(remembered: Remembered, command: Deletion | None, bytes_max: int) -> None:
    """Raise `InvalidRequest` or `TooLarge` unless an append with this command may carry these parts."""
    if command is None:
        raise InvalidRequest("only a deletion can bring the ids of deleted events")
    if (types := sum([len(part.types) for part in remembered.parts])) > PART_EVENTS_MAX:
        raise TooLarge(
            f"the deleted events have over {PART_EVENTS_MAX} types", limit=PART_EVENTS_MAX, actual=types
        )
    if (size := sum([part.size for part in remembered.parts])) > bytes_max:
        raise TooLarge(f"the deleted events have over {bytes_max} bytes", limit=bytes_max, actual=size)
    version = 0
    for part in remembered.parts:
        if part.first_version <= version or part.last_version > command.skip_to:
            raise InvalidRequest("the deleted events must ascend, and lie in the skipped versions")
        version = part.last_version
        for type_ in part.types:
            check_event_type(type_)
