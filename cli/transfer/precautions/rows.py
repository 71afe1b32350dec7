"""The forms in which the checks hold an input's rows, and match them with stored events."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

from allsource.cli.event_text.event_fields import Fields
from allsource.cli.event_text.records import Place, Record
from allsource.cli.transfer.destination import at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import Derivation, comparable
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.client import Event, InvalidRequest, NewEvent
from allsource.storage.model.errors import Rejected

_FINGERPRINT = struct.Struct("<16s3q")


class InputRow(NamedTuple):
    """A row as an event (`item`), and as the input has it."""

    item: Stored
    derivation: Derivation | None
    record: Record
    fields: Fields


class Fingerprints:
    """The ids, contents and places of one stream's rows, packed to save memory."""

    __slots__ = ("_packed",)

    def __init__(self) -> None:
        self._packed = bytearray()

    def add(self, item: Stored) -> None:
        self._packed += _FINGERPRINT.pack(item.event.id, content_of(item.event), *item.place)

    def ids(self) -> list[bytes]:
        return [row_id for row_id, _, _, _ in _FINGERPRINT.iter_unpack(self._packed)]

    def contents(self) -> list[int]:
        return [content for _, content, _, _ in _FINGERPRINT.iter_unpack(self._packed)]

    def place(self, index: int) -> Place:
        _, _, line, item = _FINGERPRINT.unpack_from(self._packed, index * _FINGERPRINT.size)
        return Place(line, item)


class RowIndex:
    """Finds a stored event among the `ids` of a stream's rows. An id that recurs has its last index."""

    def __init__(self, stream: str, ids: Sequence[bytes], *, with_copies: bool = True) -> None:
        self.by_id = {row_id: index for index, row_id in enumerate(ids)}
        self._by_copy_key = {copy_key(stream, each): self.by_id[each] for each in ids if with_copies}

    def of(self, event: Event) -> int | None:
        """The index of the row that has the event's id, or of which the event is an undeleted copy."""
        return self.by_id.get(event.id, self._by_copy_key.get(event.id[:COPY_KEY_BYTES]))


def content_of(event: Event | NewEvent) -> int:
    """A hash that, like a derived id, does not depend on how the JSON is written."""
    return hash((event.type, comparable(event.data), comparable(event.metadata)))


def rejection(item: Stored, message: str) -> Rejected:
    return at_line(item.place, InvalidRequest(message.format(stream=item.stream)))
