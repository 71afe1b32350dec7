"""Maps streams to partitions, and validates stream ids.

The partition is the CRC-32 of the id's UTF-8 bytes, modulo the partition count. As in Redis Cluster, a
`{tag}` is hashed instead of the whole id. The CRC is zlib's (RFC 1952), which every language has. This
function must never change, because the location of every stored event depends on it.

Three streams are not hashed: `$cluster` holds the cluster map, `$cluster/users` the users, and `$audit` the
audit log. They are in the *control partition*, whose number equals the partition count.

This module is in `storage` rather than `cluster` because embedded repositories are partitioned too.
"""

import unicodedata
import zlib
from dataclasses import dataclass
from functools import cache

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.expected import ANY, NO_STREAM

PARTITION_COUNT = 32
STREAM_ID_BYTES_MAX = 128
SYSTEM_PREFIX = "$"
"""The prefix of system stream names."""
GROUPS = "$group/"
"""What the names of consumer groups' streams begin with. Clients append to them
(`model.stream_names.groups`)."""
CONTROL_STREAM = "$cluster"
"""The stream of the cluster map."""
USERS_STREAM = "$cluster/users"
"""The stream of the cluster's users (`node.users`). Only nodes read it."""
AUDIT_STREAM = "$audit"
"""The stream of administrative actions and failed authentications."""
DELETIONS = "$deletions/"
"""The prefix of the streams of deletion records, one in each partition (`model.deletion.deletions`)."""
ARCHIVE_MARKS = "$erased/"
"""The prefix of the marks that hold erased versions (`model.deletion.erasure_archive`)."""
DELETION_MARKS = "$deleted/"
"""The prefix of the marks that point to deletion records."""
TIMER_MARKS = "$timers/"
"""The prefix of the marks that index timers (`model.timer_state.timer_records`)."""
RECEIPT_MARKS = "allsource:receipts/"
"""The prefix of the marks that hold the outcomes of requests over HTTP (`receipts`)."""
KEPT_IDS_MARK = "allsource:kept-ids"
"""Counts the appends whose ids outlast the deduplication window (`model.appends.kept_ids`)."""
POLICY_STREAM = "$retention"
"""The stream of the retention policies (`model.deletion.retention`). It is hashed like an application's
stream."""
CONTROL_STREAMS = (CONTROL_STREAM, USERS_STREAM, AUDIT_STREAM)
DOT_SEGMENTS = (".", "..")
"""The names that HTTP clients remove from a URL's path, even if they are percent-encoded (RFC 3986 §5.2.4).
A node does not create such streams, because a request for one would reach another route."""


class EntityId(str):
    """A stream's id: 1-128 bytes of UTF-8, no control characters, no white space at the ends.

    An `EntityId` *is* a `str` that was checked once, so that it costs nothing to pass on.
    Raises `InvalidRequest` with the rule that is broken.
    """

    __slots__ = ()

    def __new__(cls, value: object) -> EntityId:
        if isinstance(value, cls):
            return value
        check_stream_id(value)
        return str.__new__(cls, value)


def check_stream_id(value: object) -> None:
    """Raise `InvalidRequest` unless `value` may be a stream id."""
    check_name(value, "a stream id")


def is_reserved(stream: str) -> bool:
    """Whether only the store itself may create this stream."""
    return stream[:1] == SYSTEM_PREFIX and not stream.startswith(GROUPS)


def is_system_stream(stream: str) -> bool:
    """Whether the store itself uses this stream. Another name with `$` can belong to an application that
    created the stream before such names were reserved."""
    return stream in CONTROL_STREAMS or stream == POLICY_STREAM or stream.startswith((GROUPS, DELETIONS))


def is_unlisted(stream: str) -> bool:
    """Whether listings and partition reads leave this stream out, unless they ask for system streams."""
    return stream.startswith(DELETIONS) or stream == POLICY_STREAM


def may_create_reserved(stream: str, expected: int) -> bool:
    """Whether an append with this expected version could create a reserved stream."""
    # The first test only saves the call.
    return stream[:1] == SYSTEM_PREFIX and is_reserved(stream) and expected in (ANY, NO_STREAM)


def check_own_stream(stream: str, expected: int = ANY) -> None:
    """Raise `InvalidRequest` if an append with this expected version could create a reserved stream.

    An application may have created such a stream in the oldest log format, which reserved no names. So an
    append that expects the stream to exist is allowed.
    """
    if may_create_reserved(stream, expected):
        raise reserved_refused(stream, '. If the stream exists, expect its version or "exists"')


def reserved_refused(stream: str, advice: str = "") -> InvalidRequest:
    """The error for an append that may not write to a reserved stream, or create it."""
    return InvalidRequest(
        f"stream {stream!r}: names that begin with {SYSTEM_PREFIX} are reserved; choose another"
        f" name{advice}"
    )


def dot_segment_refused(stream: str) -> InvalidRequest:
    """The error for an append that would create a stream with a name in `DOT_SEGMENTS`."""
    return InvalidRequest(
        f"stream {stream!r} was not created, because a URL's path cannot carry this name; choose another "
        "name, or set `limits.reserved_streams: allow` on the nodes"
    )


def check_name(value: object, what: str) -> None:
    """Raise `InvalidRequest` unless `value` is a valid stream, tag or mark name: 1-128 bytes of UTF-8, no
    control characters, no white space at the ends. `what` is the subject of the error message."""
    if not isinstance(value, str):
        raise InvalidRequest(f"{what} must be a string, not {type(value).__name__}")
    if not value:
        raise InvalidRequest(f"{what} must not be empty")
    if len(value) > STREAM_ID_BYTES_MAX:  # first, because the messages below quote it
        raise _too_long(what)
    if not (value.isascii() and value.isprintable()):
        _check_characters(value, what)
    if value[0].isspace() or value[-1].isspace():
        raise InvalidRequest(f"{what.removeprefix('a ')} {value!r} must not begin or end with white space")
    if not value.isascii() and len(value.encode()) > STREAM_ID_BYTES_MAX:
        raise _too_long(what)


def check_beginning(value: object, name: str) -> None:
    """Raise `InvalidRequest` unless `value` is a valid stream name prefix or bound. Unlike a name, it can
    be empty or end in white space. `name` is the parameter name for the error message."""
    if not isinstance(value, str):
        raise InvalidRequest(f"{name} must be a string, not {type(value).__name__}")
    if len(value) > STREAM_ID_BYTES_MAX:
        raise _too_long(name)
    if not (value.isascii() and value.isprintable()):
        _check_characters(value, name)
        if len(value.encode()) > STREAM_ID_BYTES_MAX:
            raise _too_long(name)


def _too_long(what: str) -> InvalidRequest:
    return InvalidRequest(f"{what} has at most {STREAM_ID_BYTES_MAX} bytes of UTF-8")


def _check_characters(value: str, what: str) -> None:
    for character in value:
        category = unicodedata.category(character)
        if category == "Cc":
            raise InvalidRequest(f"{what} must not hold control characters: {value!r}")
        if category == "Cs":
            raise InvalidRequest(f"{what} must be valid Unicode (found a lone surrogate): {value!r}")


def hash_tag(stream: str) -> str:
    """The part of the id that is hashed: the text between the first `{` and the first `}` after it.

    As in Redis Cluster, the whole id is hashed if that text is missing or empty, even in `foo{}{bar}`.
    """
    start = stream.find("{")
    if start >= 0:
        end = stream.find("}", start + 1)
        if end > start + 1:
            return stream[start + 1 : end]
    return stream


def partition_of(stream: str, partition_count: int = PARTITION_COUNT) -> int:
    """The partition of a stream: CRC-32 of its hash tag's UTF-8 bytes, modulo the count; for
    `CONTROL_STREAMS` the count itself."""
    if stream in CONTROL_STREAMS:
        return partition_count
    tag = hash_tag(stream) if "{" in stream else stream
    return zlib.crc32(tag.encode()) % partition_count


@cache
def deletions_stream(partition: int, partition_count: int) -> str:
    """The stream of a partition's deletion records: the first numbered name that hashes to it."""
    assert 0 <= partition < partition_count
    number = 0
    while partition_of(f"{DELETIONS}{partition}-{number}", partition_count) != partition:
        number += 1
    return f"{DELETIONS}{partition}-{number}"


def partitions_of(prefix: str, partition_count: int) -> range:
    """The partitions that can hold streams with this prefix. The control partition is included only if the
    prefix is not empty and matches one of its streams."""
    is_control = bool(prefix) and any(stream.startswith(prefix) for stream in CONTROL_STREAMS)
    return range(partition_count + is_control)


def tag_of(stream: str) -> str:
    """The stream's `{tag}`, under which its events are numbered. Empty for untagged and system streams."""
    if "{" not in stream or stream[0] == SYSTEM_PREFIX:
        return ""
    tag = hash_tag(stream)
    return tag if len(tag) < len(stream) else ""  # without a tag, `hash_tag` returns the whole id


def partition_of_tag(tag: str, partition_count: int = PARTITION_COUNT) -> int:
    """The partition of all streams with this `{tag}`."""
    return zlib.crc32(tag.encode()) % partition_count


def check_tag(value: object) -> None:
    """Raise `InvalidRequest` unless there may be a stream with this `{tag}`."""
    if not isinstance(value, str) or not value or "}" in value:
        raise InvalidRequest("a tag is a string that is not empty, without braces: order-7, not {order-7}")
    check_name(f"{{{value}}}", "a tag in its braces")  # in braces, a tag may end in white space


@dataclass(frozen=True, slots=True)
class PartitionKey:
    """A partition's number, from 0 to `partition_count`, which is the control partition's; prints as
    `partition-5/32`."""

    partition_id: int
    partition_count: int = PARTITION_COUNT

    def __post_init__(self) -> None:
        if not 0 <= self.partition_id <= self.partition_count:
            raise InvalidRequest(
                f"partition {self.partition_id} is out of range: 0 to {self.partition_count}"
            )

    @classmethod
    def from_entity_id(cls, entity_id: str, partition_count: int = PARTITION_COUNT) -> PartitionKey:
        """The partition that the entity's stream belongs to."""
        return cls(partition_of(EntityId(entity_id), partition_count), partition_count)

    @classmethod
    def from_partition_id(cls, partition_id: int, partition_count: int = PARTITION_COUNT) -> PartitionKey:
        """The partition with this number; raises `InvalidRequest` if there is none."""
        return cls(partition_id, partition_count)

    def __str__(self) -> str:
        return f"partition-{self.partition_id}/{self.partition_count}"


def number_of(partition: int | PartitionKey) -> int:
    """The number of a partition that is given in either form."""
    return partition.partition_id if isinstance(partition, PartitionKey) else partition
