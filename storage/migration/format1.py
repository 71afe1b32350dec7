"""Converts the log records and metadata values of log format 1 to log format 2.

A format-1 record is a fixed header and a payload, big-endian::

    crc32          u32   of the rest of the record
    kind           u8    EVENTS, NOOP or CONFIG, numbered as in format 2
    partition      u16
    term           u64
    index          u64
    first_position u64
    count          u32
    timestamp_us   u64
    payload              EVENTS: msgpack [[stream, first_version, count, first_id, blob], ...]
                         CONFIG and NOOP: as in format 2

An EVENTS record holds one append, and a blob is an uncompressed chunk of any size. Each record becomes one
format-2 entry with the same header fields, so consistency tokens and Raft's log matching stay valid.

Each replica converts its own log, and all must produce identical bytes. An entry therefore depends only on
its record and the records before it. Chunks stay uncompressed, because zstd's output varies by version.
"""

import json
import re
import struct
import zlib
from collections.abc import Mapping

import msgspec

from allsource.storage.model.chunks import PackedEvent, pack_chunks
from allsource.storage.model.entry import (
    APPENDS_MAX,
    CONFIG,
    EVENTS,
    NOOP,
    Append,
    Entry,
    NewAppend,
    Part,
    chunk_heads,
    make_entry,
)
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.partition import AUDIT_STREAM, CONTROL_STREAM, tag_of
from allsource.storage.model.printable import pluralize

MIGRATED_FROM = "migrated_from"
"""The `Storage.get_meta` key whose value is b"1" in a store that was migrated from log format 1."""

_HEADER = struct.Struct(">IBHQQQIQ")
_PEER = "peer/"
_RENAMED = re.compile(r"\$+\{\$(cluster|audit)\}")
_decode_parts = msgspec.msgpack.Decoder(list[tuple[str, int, int, bytes, bytes]]).decode
_decode_blob = msgspec.msgpack.Decoder(list[PackedEvent]).decode


def name_in_cluster(stream: str) -> str:
    """The name that a format-1 stream has in a cluster, where `$cluster` and `$audit` are system streams.

    `$audit` becomes `${$audit}`, which hashes to the same partition and has no tag. A stream that already
    has such a name gets one more `$`, so two streams never merge. All other names are unchanged.
    """
    if stream in (CONTROL_STREAM, AUDIT_STREAM):
        return f"${{{stream}}}"
    return f"${stream}" if _RENAMED.fullmatch(stream) else stream


def convert_meta(values: Mapping[str, bytes]) -> dict[str, bytes]:
    """The format-2 values for a store's format-1 metadata.

    Format 1 remembers only a peer's replica id. It becomes start number 0 with an empty nonce, which is
    what every node answers for a start that it has no record of (`cluster.protocol.incarnations`).
    """
    converted = {
        name: json.dumps([value.decode(), 0, ""]).encode() if name.startswith(_PEER) else value
        for name, value in values.items()
    }
    return {**converted, MIGRATED_FROM: b"1"}


class LogConverter:
    """Converts one partition's records, which must be passed in order from index 1."""

    def __init__(self, partition: int, *, for_cluster: bool) -> None:
        """`for_cluster`: rename the streams that collide with system streams (`name_in_cluster`)."""
        self.last_index = 0
        self.renamed: dict[str, str] = {}
        """The new name of each stream that was renamed."""
        self._partition = partition
        self._for_cluster = for_cluster
        self._next_position = 1
        self._tag_numbers: dict[str, int] = {}

    def convert(self, record: bytes) -> Entry:
        """The entry for the next record. Raises `Corrupt` if the record is corrupt or out of sequence."""
        if len(record) < _HEADER.size:
            raise self._corrupt("is shorter than its header")
        crc, kind, partition, term, index, position, count, timestamp_us = _HEADER.unpack_from(record)
        if zlib.crc32(record[4:]) != crc:
            raise self._corrupt("fails its CRC")
        if (partition, index, position) != (self._partition, self.last_index + 1, self._next_position):
            raise self._corrupt(f"is missing: the next record is {partition}/{index}, position {position}")
        if kind not in (EVENTS, NOOP, CONFIG):
            raise self._corrupt(f"has the unknown kind {kind}")
        payload = record[_HEADER.size :]
        entry = make_entry(
            partition=partition,
            index=index,
            term=term,
            kind=kind,
            first_position=position,
            timestamp_us=timestamp_us,
            appends=self._appends(payload) if kind == EVENTS else (),
            payload=payload,
        )
        if entry.count != count:
            raise self._corrupt(f"holds {pluralize(entry.count, 'event')}, not {count}")
        self.last_index, self._next_position = index, entry.next_position
        return entry

    def _appends(self, payload: bytes) -> list[NewAppend]:
        """One append, unless it has more parts than format 2 allows: format 1 had no such limit."""
        try:
            parts = [
                self._part(stream, first_version, _decode_blob(blob))
                for stream, first_version, _, _, blob in _decode_parts(payload)
            ]
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise self._corrupt(f"holds unreadable events: {error}") from error
        groups = [parts[first : first + APPENDS_MAX] for first in range(0, len(parts), APPENDS_MAX)]
        return [
            NewAppend(
                Append(tuple([part for part, _ in group])),
                tuple([data for _, chunks in group for data in chunks]),
            )
            for group in groups
        ]

    def _part(self, stream: str, first_version: int, events: list[PackedEvent]) -> tuple[Part, list[bytes]]:
        if not events:
            raise self._corrupt(f"has no events for stream {stream!r}")
        if self._for_cluster and (name := name_in_cluster(stream)) != stream:
            self.renamed[stream] = name
            stream = name
        first_number = 0
        if tag := tag_of(stream):
            first_number = self._tag_numbers.get(tag, 0) + 1
            self._tag_numbers[tag] = first_number + len(events) - 1
        chunks = pack_chunks(events, compress=False)
        types = tuple(dict.fromkeys([event[1] for event in events]))
        part = Part(
            stream, first_version, len(events), events[0][0], first_number, types, chunk_heads(chunks)
        )
        return part, [chunk.data for chunk in chunks]

    def _corrupt(self, fault: str) -> Corrupt:
        return Corrupt(
            f"format-1 log record {self._partition}/{self.last_index + 1} {fault}",
            partition=self._partition,
        )
