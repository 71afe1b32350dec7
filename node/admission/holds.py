"""Keeps the users of a namespace from holding back the retention of streams that they may not read.

Retention trusts a group's filter, its parked events and the name of a follower's mark, because it cannot
tell who has stored them (rule 148).
"""

from collections.abc import Iterator

from allsource.cluster.protocol.requests import AppendRequest, ReadPartition, ReadStream, ReadTag
from allsource.storage.model.chunks import unpack_chunk
from allsource.storage.model.cleanup.followers import Follower
from allsource.storage.model.events import Event
from allsource.storage.model.partition import GROUPS, SYSTEM_PREFIX
from allsource.storage.model.stream_names.group_filter import definition_in
from allsource.storage.model.stream_names.groups import PARKED, group_of_stream


def held_by(request: AppendRequest) -> Iterator[ReadPartition | ReadStream | ReadTag]:
    """Reads of all that retention would keep because of this append. Raises `Corrupt`."""
    for mark in request.marks:
        if follower := Follower.of(mark.name):
            yield ReadTag(follower.source)
    for part in request.parts:
        is_own = group_of_stream(part.stream) != ""
        if is_own or (part.stream.startswith(GROUPS) and "/parked/" in part.stream):
            for fields in (fields for chunk in part.chunks for fields in unpack_chunk(chunk)):
                event = Event(part.stream, 0, 0, 0, 0, *fields, 0)
                if is_own and (selected := definition_in([event]).filter):
                    yield ReadPartition(0, prefix=selected.prefix, prefixes=selected.prefixes)
                elif event.type == PARKED and (stream := _stream_in(event))[:1] not in ("", SYSTEM_PREFIX):
                    yield ReadStream(stream)


def _stream_in(link: Event) -> str:
    """The stream that a link names, or "" if it is malformed, and therefore holds nothing."""
    try:
        stream = link.json()["stream"]
    except ValueError, LookupError, TypeError:
        return ""
    return stream if isinstance(stream, str) else ""
