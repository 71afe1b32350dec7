"""Validates the arguments of public calls and builds their requests.

Invalid arguments raise `InvalidRequest` before anything is sent. Every request built here can be encoded
and decoded, so one caller's mistake cannot break a connection that other calls share.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterable
from datetime import datetime
from typing import Literal, TypeAlias

from allsource.client.addresses import read_address
from allsource.client.cluster_map import Address
from allsource.cluster.protocol.requests import (
    DescribeCluster,
    GroupHeartbeat,
    ListStreams,
    ReadMark,
    ReadPartition,
    ReadRequest,
    ReadStream,
    ReadTag,
    parse_token,
    until_of,
)
from allsource.config import compat
from allsource.storage.model.append import (
    AppendPart,
    AppendRequest,
    append_parts,
    as_marks,
    check_expected_tag,
    check_marks,
)
from allsource.storage.model.arguments import (
    NUMBER_MAX,
    flag,
    is_deprecated_zero,
    seconds,
    shown,
    text,
    whole_number,
)
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Events
from allsource.storage.model.expected import ANY, Expectation
from allsource.storage.model.groups import check_group, stream_of_group
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.partition import (
    check_beginning,
    check_name,
    check_stream_id,
    check_tag,
    partition_of,
    partition_of_tag,
)
from allsource.storage.model.subscriptions import types_of
from allsource.storage.model.times import as_microseconds

Consistency: TypeAlias = Literal["linearizable", "local"]

TIMEOUT_S_MAX = 600.0
"""Nodes abandon a request after this time, whatever timeout it has."""
SECRET_CHARACTERS_MAX = 1024
NAME_CHARACTERS_MAX = 255
"""The handshake's limit."""
_NO_TYPES = ()


# -- a client


def seeds(addresses: str | Iterable[str]) -> list[Address]:
    """The addresses that the client dials first."""
    given = [addresses] if isinstance(addresses, str) else addresses
    if isinstance(given, bytes) or not isinstance(given, Iterable):
        raise InvalidRequest(f'addresses must be "host:port", or several of them, not {shown(addresses)}')
    found = [read_address(address) for address in given]
    if not found:
        raise InvalidRequest("a client needs the address of at least one node, as host:port")
    return found


def secret_of(value: object, tls: object = None) -> str:
    """Validate the secret without showing it. It may be empty with `tls`, whose certificate can
    authenticate a user."""
    if not isinstance(value, str):
        raise InvalidRequest(f"secret must be a string, not a {type(value).__name__}")
    if not value and tls is not None:
        return ""
    if not value or (not value.isascii() and _has_surrogates(value)):
        raise InvalidRequest("secret is empty or not text: pass the client secret or an access token")
    if len(value) > SECRET_CHARACTERS_MAX:
        raise InvalidRequest(f"secret has at most {SECRET_CHARACTERS_MAX} characters")
    return value


def tls_of(value: object) -> ssl.SSLContext | None:
    """Validate the TLS context, if there is one."""
    if value is None or isinstance(value, ssl.SSLContext):
        return value
    raise InvalidRequest(f"tls must be an ssl.SSLContext (`tls_context` makes one), not {shown(value)}")


def name_of(argument: str, value: object) -> str:
    """Validate a name for the handshake. It may be empty."""
    name = text(argument, value)
    if len(name) > NAME_CHARACTERS_MAX or not name.isprintable():
        raise InvalidRequest(
            f"{argument} has at most {NAME_CHARACTERS_MAX} printable characters, not {shown(value)}"
        )
    return name


def timeout(value: float | None, default_s: float) -> float:
    """The timeout of a call."""
    return default_s if value is None else seconds("timeout_s", value, TIMEOUT_S_MAX)


def _has_surrogates(value: str) -> bool:
    return any("\ud800" <= character <= "\udfff" for character in value)


# -- appending


def deprecated_expected(expected: Expectation, expected_version: Expectation) -> Expectation:
    """The expectation of an append that uses the keyword `expected`."""
    if expected_version != "any":
        raise InvalidRequest("give expected_version or its deprecated name expected, not both")
    compat.warn("expected")
    return expected


def packed_parts(
    parts: Iterable[tuple[str, Events, Expectation]], *, compress: bool
) -> tuple[AppendPart, ...]:
    """The events for several streams, packed."""
    if isinstance(parts, str | bytes) or not isinstance(parts, Iterable):
        raise InvalidRequest(f"parts must be a list of StreamAppend, not {shown(parts)}")
    return tuple(append_parts("parts", parts, compress=compress))


def append_of(
    parts: tuple[AppendPart, ...], expected_tag: int | None, marks: Iterable[tuple[str, int, int]]
) -> AppendRequest:
    """Build an append of these parts. `partition_of_append` checks that they share a partition."""
    if expected_tag is None and marks == ():  # the common case
        return new_tuple(AppendRequest, (parts, ANY, (), -1))
    tag = ANY if expected_tag is None else whole_number("expected_tag", expected_tag, 0)
    request = AppendRequest(parts, tag, marks_of(marks))
    if tag != ANY:
        check_expected_tag(request)
    return request


def marks_alone(partition: int, marks: Iterable[tuple[str, int, int]], partitions: int) -> AppendRequest:
    """An append without events."""
    check_partition(partition, partitions)
    found = marks_of(marks)
    if not found:
        raise InvalidRequest("marks is empty: name at least one")
    return AppendRequest((), ANY, found, partition)


def marks_of(marks: Iterable[tuple[str, int, int]]) -> tuple[Mark, ...]:
    """The marks that an append moves."""
    if isinstance(marks, str | bytes) or not isinstance(marks, Iterable):
        raise InvalidRequest(f"marks must be a list of Mark, not {shown(marks)}")
    found = as_marks(marks)
    check_marks(found)
    return found


# -- reading


def stream_read(
    stream: str,
    from_version: int | None,
    limit: int,
    *,
    backward: bool,
    types: Iterable[str],
    not_types: Iterable[str],
    as_of: datetime | None,
    consistency: Consistency,
    token: str,
    limit_name: str = "limit",
) -> ReadStream:
    """Build a stream read. `route_of` checks the token later, when the partition count is known."""
    check_stream_id(stream)
    fields = (
        stream,
        0 if from_version is None else _start("from_version", from_version),
        whole_number(limit_name, limit),
        backward is False or not flag("backward", backward),
        () if types is _NO_TYPES else types_of("types", types),
        () if not_types is _NO_TYPES else types_of("not_types", not_types),
        0 if as_of is None else until_of(as_microseconds(as_of)),
        is_local(consistency),
        text("token", token),
        False,
    )
    return new_tuple(ReadStream, fields)


def stream_facts(stream: str, *, consistency: Consistency, token: str) -> ReadStream:
    """Build a read of a stream's metadata."""
    check_stream_id(stream)
    return ReadStream(stream, limit=0, local=is_local(consistency), token=text("token", token))


def partition_read(
    partition: int,
    from_position: int | None,
    limit: int,
    *,
    backward: bool = False,
    prefix: str = "",
    types: Iterable[str] = (),
    not_types: Iterable[str] = (),
    since: datetime | None = None,
    until: datetime | None = None,
    consistency: Consistency,
    token: str = "",
    limit_name: str = "limit",
) -> ReadPartition:
    """Build a partition read."""
    check_beginning(prefix, "prefix")
    return ReadPartition(
        whole_number("partition", partition, 0),
        0 if from_position is None else _start("from_position", from_position),
        whole_number(limit_name, limit),
        not flag("backward", backward),
        prefix,
        types_of("types", types),
        types_of("not_types", not_types),
        max(0, _moment(since) or 0),
        until_of(_moment(until)),
        is_local(consistency),
        text("token", token),
    )


def tag_read(
    tag: str,
    from_number: int | None,
    limit: int,
    *,
    backward: bool,
    types: Iterable[str],
    not_types: Iterable[str],
    consistency: Consistency,
    token: str,
) -> ReadTag:
    """Build a tag read."""
    check_tag(tag)
    return ReadTag(
        tag,
        0 if from_number is None else whole_number("from_number", from_number),
        whole_number("limit", limit),
        not flag("backward", backward),
        types_of("types", types),
        types_of("not_types", not_types),
        is_local(consistency),
        text("token", token),
    )


def _start(name: str, value: int) -> int:
    """Where a read starts. 0 is the deprecated way to ask for the default."""
    return 0 if is_deprecated_zero(value, "from_zero") else whole_number(name, value)


def _moment(moment: datetime | None) -> int | None:
    return None if moment is None else as_microseconds(moment)


def streams_list(prefix: str, after: str, limit: int | None, *, consistency: Consistency) -> ListStreams:
    """Build the request for one partition's list of streams."""
    check_beginning(prefix, "prefix")
    check_beginning(after, "after")
    most = NUMBER_MAX if limit is None else whole_number("limit", limit)
    return ListStreams(0, prefix, after, most, is_local(consistency))


def mark_read(partition: int, name: str, *, consistency: Consistency, token: str) -> ReadMark:
    """Build a mark read."""
    check_name(name, "a mark")
    return ReadMark(
        whole_number("partition", partition, 0), name, is_local(consistency), text("token", token)
    )


def beat_of(group: str, member: str, holds: Iterable[int], *, behind: int, leaves: bool) -> GroupHeartbeat:
    """Build a group member's heartbeat."""
    check_group(group)
    if member != "":
        check_name(member, "a member's name")
    held = tuple(partition_numbers(holds) or ())
    return GroupHeartbeat(group, member, held, whole_number("behind", behind, 0), flag("leaves", leaves))


def partition_numbers(partitions: Iterable[int] | None) -> list[int] | None:
    """The partitions to be scanned; None for all."""
    if partitions is None:
        return None
    if isinstance(partitions, str | bytes) or not isinstance(partitions, Iterable):
        raise InvalidRequest(f"partitions must be partition numbers, not {shown(partitions)}")
    return [whole_number("partitions", one, 0) for one in partitions]


def check_partition(partition: int, partitions: int) -> None:
    """Raise `InvalidRequest` unless the cluster has this partition."""
    whole_number("partition", partition, 0, partitions - 1)


def route_of(read: ReadRequest | DescribeCluster, partitions: int) -> tuple[int, bool]:
    """A read's partition (-1 for none), and whether any replica may serve it. Raises `InvalidRequest` if
    the cluster lacks the partition, or if the read's token belongs to another one."""
    if isinstance(read, ReadStream):
        partition = partition_of(read.stream, partitions)
    elif isinstance(read, ReadTag):
        partition = partition_of_tag(read.tag, partitions)
    elif isinstance(read, GroupHeartbeat):
        partition = partition_of(stream_of_group(read.group), partitions)
    elif isinstance(read, DescribeCluster):
        return -1, False
    else:
        partition = read.partition
        if not isinstance(read, ListStreams):  # a listing may include the control partition
            check_partition(partition, partitions)
    if read.token:
        parse_token(read.token, partition)
    return partition, read.local


def is_local(consistency: Consistency) -> bool:
    """Whether any replica may serve the read."""
    if isinstance(consistency, str) and consistency in ("linearizable", "local"):
        return consistency == "local"
    raise InvalidRequest(f'consistency must be "linearizable" or "local", not {shown(consistency)}')
