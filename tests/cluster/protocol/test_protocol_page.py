"""The tables and numbers in PROTOCOL.md match the code."""

import re
from dataclasses import fields
from pathlib import Path
from typing import Any, get_args

import pytest
from msgspec import inspect

from allsource.client import unpacking
from allsource.cluster.budgets import unauthenticated
from allsource.cluster.consensus.messages import Message
from allsource.cluster.consensus.validation import ProtocolViolation
from allsource.cluster.protocol import (
    codec,
    frames,
    handshake_frames,
    kinds,
    message_codec,
    payload,
    requests,
)
from allsource.cluster.protocol.incarnations import IDENTITY_CHANGED, PEER_ONLY_CODES
from allsource.cluster.protocol.layout import Layout
from allsource.cluster.sockets import connection
from allsource.cluster.transport import server, server_connection
from allsource.node.requests import service
from allsource.storage.model import chunks, errors, partition
from allsource.storage.model.appends import append
from allsource.storage.model.deletion import deletions

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "cluster" / "protocol" / "PROTOCOL.md").read_text()


def table(head: str) -> list[list[str]]:
    """The rows of the table that begins with this header line."""
    lines = PAGE.split(head + "\n", 1)[1].splitlines()[1:]
    rows = []
    for line in lines:
        if not line.startswith("|"):
            break
        rows.append([cell.strip() for cell in line.strip("|").split(" | ")])
    return rows


def numbered(head: str) -> dict[int, tuple[str, str]]:
    """The name and the fields by number, from a table of numbers, names and fields."""
    rows = table(head)
    assert len({row[0] for row in rows}) == len(rows)
    return {int(number): (name, text.strip("`")) for number, name, text in rows}


SCALARS = {
    inspect.StrType: "str",
    inspect.BoolType: "bool",
    inspect.BytesType: "bin",
    inspect.DictType: "map",
}
DEFINED_APART = {chunks.Chunk: "chunk", requests.ChunkSlice: "slice"}
DEFAULTS = {"None": "nil", "False": "false", "()": "[]", "''": '""'}


def type_notation(declared: Any) -> str:
    """A type as the page writes it."""
    match declared:
        case inspect.IntType(ge=low):
            assert declared.le is not None, "every number has bounds"
            return "uint" if low >= 0 else "int"
        case inspect.UnionType(types=(inner, inspect.NoneType())):
            return type_notation(inner)
        case inspect.VarTupleType(item_type=item) | inspect.ListType(item_type=item):
            return f"[{type_notation(item)}, ...]"
        case inspect.TupleType(item_types=items):
            return f"[{', '.join(map(type_notation, items))}]"
        case inspect.NamedTupleType(cls=cls) | inspect.DataclassType(cls=cls) | inspect.StructType(cls=cls):
            return DEFINED_APART.get(cls) or f"[{tuple_notation(cls)}]"
    return SCALARS[type(declared)]


def field_notation(name: str, declared: Any) -> str:
    text = type_notation(declared)
    return name if text in ("uint", name) else f"{name}: {text}"


def tuple_notation(cls: type) -> str:
    return ", ".join(field_notation(field.name, field.type) for field in inspect.type_info(cls).fields)


def notation(layout: Layout) -> str:
    """A message's fields as the page writes them."""
    texts = [field_notation(name, inspect.type_info(hint)) for name, hint in layout.fields.items()]
    for at, default in enumerate(layout.optional, layout.required):
        texts[at] += f" = {DEFAULTS.get(repr(default), default)}"
    return ", ".join(texts)


def described(layouts: tuple[Layout, ...]) -> dict[int, tuple[str, str]]:
    return {layout.number: (layout.cls.__name__, notation(layout)) for layout in layouts}


def test_kinds() -> None:
    rows = table("| kind | name | sent by | role | channel | KiB | payload |")
    assert [tuple(row[:6]) for row in rows] == [
        (
            str(int(kind)),
            kind.name,
            kind.sender.value,
            kind.role or "any",
            kind.channel or "any",
            "limit" if kind.bytes_max is None else str(kind.bytes_max // 1024),
        )
        for kind in kinds.Kind
    ]
    for number, *_, text in rows:
        assert text.startswith(f"`[{number}, ")
    assert rows[-3][-1] == f"`[17, {notation(message_codec.BEAT)}]`"


def test_operations() -> None:
    asked = numbered("| op | request | fields |")
    passed_on = asked.pop(codec.Op.PASS_ON)
    assert passed_on == ("PassOn", "op, field, ...` of an append or a read")
    on_behalf = asked.pop(codec.Op.ON_BEHALF)
    assert on_behalf[1] == "user: str, op, field, ...` of an append, a read, or one of these to pass on"
    assert asked == described(codec.REQUESTS)
    answered = numbered("| op | result | fields |")
    assert answered == described(codec.RESULTS)
    assert {*asked, *answered, codec.Op.PASS_ON, codec.Op.ON_BEHALF} == set(codec.Op)
    assert f"    chunk = [{tuple_notation(chunks.Chunk)}]\n" in PAGE
    assert f"`slice = [{tuple_notation(requests.ChunkSlice)}]`" in PAGE


@pytest.mark.completeness
def test_messages() -> None:
    assert numbered("| type | message | fields |") == described(message_codec.MESSAGES)
    assert {layout.cls for layout in message_codec.MESSAGES} == set(get_args(Message))


@pytest.mark.completeness
def test_limits() -> None:
    rows = table("| limit | default | meaning |")
    assert {name.strip("`"): int(default) for name, default, _ in rows} == {
        field.name: field.default for field in fields(handshake_frames.WireLimits)
    }


@pytest.mark.completeness
def test_rejection_codes() -> None:
    """The page lists exactly the codes that the source raises."""
    listed = {code.strip("`") for code, _ in table("| code | meaning |")}
    raised = set()
    for path in (*(ROOT / "cluster").rglob("*.py"), *(ROOT / "node").rglob("*.py")):
        raised |= set(re.findall(r'ProtocolError\(\s*"(\w+)"', path.read_text()))
    assert raised | PEER_ONLY_CODES | {IDENTITY_CHANGED, ProtocolViolation("").code} == listed


def test_error_codes() -> None:
    rows = table("| error | is a kind of | meaning, and keys of `details` |")
    never_sent = (
        errors.StorageFault,
        errors.MapChanged,
        errors.CheckpointsUnsupported,
        errors.ErasureIncomplete,
    )
    classes = [cls for cls in vars(errors).values() if isinstance(cls, type)]
    assert {row[0].strip("`"): row[1].partition("|")[0].strip("`") for row in rows} == {
        cls.code: base.code if issubclass(base := cls.__bases__[0], errors.Rejected) else ""
        for cls in classes
        if issubclass(cls, errors.AllsourceError) and not issubclass(cls, never_sent)
    }


@pytest.mark.parametrize(
    ("sentence", "value"),
    [
        ("after ([\\d,]+) bytes or", payload.BATCH_BYTES),
        ("bytes or ([\\d,]+) items", payload.BATCH_ITEMS_MAX),
        ("at most ([\\d,]+) elements in an array", payload.SMALL_ARRAY_MAX),
        ("at most ([\\d,]+) values in all", payload.LARGE_VALUES_MAX),
        ("values in all, (\\d+) levels", payload.DEPTH_MAX),
        ("payload of up to (\\d+) KiB", payload.SMALL_BYTES // 1024),
        ("An acceptor allows (\\d+) KiB", kinds.UNPROVED_BYTES_MAX // 1024),
        ("A dialler allows (\\d+) KiB", kinds.HANDSHAKE_BYTES_MAX // 1024),
        ("\\((\\d+) MiB by default\\)", frames.FRAME_BYTES_MAX >> 20),
        ("must finish within (\\d+) seconds", int(connection.HANDSHAKE_TIMEOUT_S)),
        ("`timeout_ms` \\(0 to ([\\d,]+)\\)", codec.TIMEOUT_MS_MAX),
        ("`nonce`: (\\d+) random bytes", handshake_frames.NONCE_BYTES),
        ("sent no request for (\\d+) minutes", int(server.CLIENT_IDLE_S) // 60),
        ("(\\d+) MiB of responses or messages", server.OUTGOING_BYTES_MAX >> 20),
        ("leaves (\\d+) MiB of responses unread", server.OUTGOING_BYTES_MAX >> 21),
        ("(\\d+) clients are served", server.CONNECTIONS_MAX),
        ("at most (\\d+) connections with an unfinished", unauthenticated.UNAUTHENTICATED_MAX),
        ("stalled for (\\d+) seconds", int(server_connection.STALLED_S)),
        ("A chunk has at most (\\d+) events", chunks.CHUNK_EVENTS_MAX),
        ("at most ([\\d,]+) bytes of `raw_size`", chunks.CHUNK_RAW_MAX),
        ("compresses from (\\d+) KiB on", chunks.COMPRESS_FROM >> 10),
        ("All streams of an append \\(at most (\\d+)\\)", append.STREAMS_MAX),
        ("`marks` \\(at most (\\d+),", append.MARKS_MAX),
        ("each name once, of 1 to (\\d+) bytes", partition.STREAM_ID_BYTES_MAX),
        ("`types` \\(at most (\\d+)\\)", requests.TYPES_MAX),
        ("a page claim at most (\\d+) MiB", unpacking.PAGE_RAW_MAX >> 20),
        ("A node takes at most ([\\d,]+) ms", service.TIMEOUT_MS_MAX),
        ("Erases up to (\\d+) inclusive", deletions.RANGES_MAX),
        ("This is version (\\d+)", handshake_frames.VERSION_MAX),
    ],
)
def test_numbers_in_the_text_match_the_code(sentence: str, value: int) -> None:
    found = re.search(sentence, " ".join(PAGE.split()))
    assert found, f"the page no longer says: {sentence}"
    number = next(group for group in found.groups() if group)
    assert int(number.replace(",", "")) == value
