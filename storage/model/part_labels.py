"""What an append's labels add to its validation, to its size, and to the comparison with a retry.

Each part of an append has its own labels.
"""

from collections.abc import Iterable, Iterator, Sequence

from allsource.storage.model.chunks import Chunk, PackedEvent, unpack_chunks
from allsource.storage.model.entry import Part
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import JSON
from allsource.storage.model.labels import labels_of
from allsource.storage.model.partition import is_system_stream


def check_labels(streams: Sequence[str], labels: Sequence[Sequence[str]]) -> None:
    """Raise `InvalidRequest` or `TooLarge` unless these are valid labels for the parts with these
    streams."""
    for _ in check_labels_in_steps(streams, labels):
        pass


def check_labels_in_steps(streams: Sequence[str], labels: Sequence[Sequence[str]]) -> Iterator[None]:
    """Like `check_labels`, but yields after each part, so that the check of a large append can pause."""
    if len(labels) != len(streams):
        raise InvalidRequest(
            f"an append needs one list of labels for each of its {len(streams)} parts, not {len(labels)}"
        )
    for stream, part_labels in zip(streams, labels, strict=True):
        if len(labels_of("labels", part_labels)) != len(part_labels):
            raise InvalidRequest(f"the events of stream {stream!r} can have each label only once")
        if part_labels and is_system_stream(stream):
            raise InvalidRequest(f"{stream!r} is a system stream, whose events cannot have labels")
        yield


def label_bytes(labels: Iterable[Iterable[str]]) -> int:
    """The size of the labels of these parts in UTF-8. They need not be valid."""
    size = 0
    for part_labels in labels:
        text = "".join(part_labels)
        size += len(text) if text.isascii() else len(text.encode(errors="replace"))
    return size


def may_have_had(stored: Part, kept: Iterable[PackedEvent], labels: Sequence[str]) -> bool:
    """Whether a stored part has these labels in any order, or may have had them: scavenging removes the
    labels once all its events are deleted or erased. `kept` are the events that the log still holds."""
    if stored.labels or not labels:
        return set(stored.labels) == set(labels)
    # An erased event has empty data, empty metadata and the encoding `JSON`.
    return all(event[2:] == (b"", b"", JSON) for event in kept)


def repeats_labels(
    wanted: Sequence[tuple[str, int, Sequence[str]]],
    stored: Sequence[Part],
    content: Sequence[Sequence[Chunk]],
) -> bool:
    """Whether a retry gives each event its stored labels. `wanted` has the stream, the event count and the
    labels of each of the retry's parts, which may divide a stream's events differently. `content` has the
    chunks of each `stored` part."""
    by_event: dict[str, list[Sequence[str]]] = {}
    for stream, count, labels in wanted:
        by_event.setdefault(stream, []).extend([labels] * count)
    for part, chunks in zip(stored, content, strict=True):
        unchecked = by_event.get(part.stream, [])
        differing = set(unchecked[: part.count]) - {part.labels}
        kept = unpack_chunks(chunks) if differing else []
        if not all(may_have_had(part, kept, labels) for labels in differing):
            return False
        del unchecked[: part.count]
    return True
