"""No event stops the query tables, or makes a query over them fail."""

import json
import sys
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from allsource import PostgresEventStreamRepository
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.entry import EVENTS, make_entry
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.postgres import projection
from allsource.storage.postgres.storage import PostgresStorage
from allsource.storage.postgres.tables import (
    JSONB_BYTES_MAX,
    JSONB_DEPTH_MAX,
    JSONB_VALUES_MAX,
    Recording,
    fits_jsonb,
)
from tests.foreign import foreign_event
from tests.storage.logs import new_append
from tests.support.postgres import open_postgres, sql, wait_for

pytestmark = pytest.mark.postgres


def tenant(value: bytes) -> bytes:
    return b'{"tenant_id":%b}' % value


def many(value: bytes, times: int) -> bytes:
    return b"[%b]" % b",".join([value] * times)


def nested(depth: int) -> bytes:
    return b"[" * depth + b"]" * depth


NOT_JSONB = {
    "large exponents": tenant(many(b"9E+131000 ", 9000)),
    "small exponents": tenant(many(b"1e-016000", 40_000)),
    "zeros with a scale": many(b"0e-16383", 40_000),
    "after an escaped backslash": b'["\\\\",%b,"x"]' % many(b"1e131000", 9000),
    "an exponent of 5000 digits": b"1e" + b"9" * 5000,
    "too many digits": b"1" * 140_000,
    "deep": tenant(nested(5000)),
    "deeper than the stack": nested(200_000),
    "NUL": tenant(b'"\\u0000"'),
    "a raw NUL": b'"\0"',
    "a lone surrogate": b'{"\\udc00":1}',
    "not UTF-8": b'"\xed\xa0\x80\xff"',
    "cut off": b'{"a":',
}
JSONB = {
    "floats": json.dumps([sys.float_info.max, 5e-324] * 2000).encode(),
    "one large number": b"1e100000",
    "exponents in strings": many(b'"\\" 1e131000, "', 100),
    "brackets in a string": b'"%b"' % (b"[" * 5000),
    "many shallow objects": many(b"{}", 5000),
    "nested": nested(JSONB_DEPTH_MAX),
    "a long tenant": tenant(b'"%b"' % "".join(map(chr, range(0x20000, 0x21000))).encode()),
}
TEXTS = [*NOT_JSONB.values(), *JSONB.values()]
STREAM = "".join(map(chr, range(0x20000, 0x20020)))
TYPE = "".join(map(chr, range(0x20000, 0x2003F)))


def strange_events() -> list[Any]:
    return [foreign_event(TYPE, text, text) for text in TEXTS]


def check_tables(url: str) -> None:
    expected = [False] * len(NOT_JSONB) + [True] * len(JSONB)
    for column, source in (("payload", "data"), ("metadata", "metadata_bytes")):
        assert sql(url, f"SELECT array_agg({column} IS NOT NULL ORDER BY version) FROM events") == expected
        assert sql(url, f"SELECT array_agg({source} ORDER BY version) FROM events") == TEXTS
    assert sql(url, "SELECT max(length(to_json(e)::text)) FROM events e") < 10 << 20
    assert sql(url, "SELECT health_status FROM stream_health") == "HEALTHY"


def commit(storage: PostgresStorage, appends: list[list[NewEvent]], per_entry: int = 1) -> None:
    """Commit appends to `STREAM`."""
    entries, version = [], 1
    for index, first in enumerate(range(0, len(appends), per_entry), 1):
        position, made = version, []
        for events in appends[first : first + per_entry]:
            made.append(new_append((STREAM, version, 0, pack_events(events))))
            version += len(events)
        entries.append(
            make_entry(
                partition=0,
                index=index,
                term=1,
                kind=EVENTS,
                first_position=position,
                timestamp_us=7,
                appends=made,
            )
        )
    storage.write([PartitionWrite(0, HardState(1, "", len(entries)), None, entries)])
    storage.sync()


@pytest.fixture
def storage(postgres_url: str) -> Iterator[PostgresStorage]:
    with closing(open_postgres(postgres_url)) as storage:
        yield storage


@pytest.mark.parametrize("stream", [STREAM, "with-a-{tag}"], ids=["typical", "general"])
async def test_a_repository_stores_any_event(postgres_url: str, stream: str) -> None:
    async with PostgresEventStreamRepository(postgres_url) as events:
        await events.append_to_stream(stream, strange_events())
        assert [event.data for event in await events.read_stream(stream)] == TEXTS
    check_tables(postgres_url)


def test_a_node_copies_any_event(postgres_url: str, storage: PostgresStorage) -> None:
    commit(storage, [strange_events()])
    wait_for(postgres_url, "SELECT count(*) FROM events", len(TEXTS))
    check_tables(postgres_url)
    assert storage.properties()["postgres_view_failures"] == 0


def test_only_the_values_that_a_users_index_rejects_are_null(postgres_url: str, storage: Any) -> None:
    sql(postgres_url, "CREATE INDEX ON events (((payload ->> 'n')::integer), (metadata ->> 'by'))")
    long = "".join(NewEvent.json("T").id.hex() for _ in range(2000))
    values = [(1, "a"), ("one", "b"), (3, long), (4, "d")]
    commit(storage, [[NewEvent.json("T", {"n": number}, {"by": by}) for number, by in values]])
    shown = "concat(payload ->> 'n', '/', metadata ->> 'by')"
    wait_for(
        postgres_url, f"SELECT array_agg({shown} ORDER BY version) FROM events", ["1/a", "/b", "3/", "4/d"]
    )


@pytest.mark.parametrize("per_entry", [1, 12])
def test_a_statement_is_bounded_by_the_uncompressed_size(
    postgres_url: str, storage: PostgresStorage, per_entry: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thousand such events would exceed the 1 GB of a statement, although their log is tiny."""
    sizes, arguments = [], Recording.arguments
    monkeypatch.setattr(Recording, "arguments", lambda self: sizes.append(len(self)) or arguments(self))
    commit(
        storage,
        [[NewEvent("T", bytes(projection.BYTES_MAX // 4), b"", BINARY)] for _ in range(12)],
        per_entry,
    )
    wait_for(postgres_url, "SELECT count(*) FROM events", 12)
    assert sizes == [4, 4, 4]
    assert sql(postgres_url, "SELECT (log_index, last_position) FROM partitions ORDER BY partition_id") == (
        12 // per_entry,
        12,
    )


@pytest.mark.parametrize("chosen", ["", "pglz"])
async def test_large_values_get_lz4_unless_a_method_is_chosen(postgres_url: str, chosen: str) -> None:
    methods = sql(postgres_url, "SELECT enumvals FROM pg_settings WHERE name = 'default_toast_compression'")
    url = f"{postgres_url}&default_toast_compression={chosen}" if chosen else postgres_url
    async with PostgresEventStreamRepository(url) as events:
        await events.append("s", NewEvent.json("T", "x" * 10_000))
    expected = chosen or ("lz4" if "lz4" in methods else "pglz")
    stored = "SELECT (pg_column_compression(data), pg_column_compression(payload)) FROM events"
    assert sql(postgres_url, stored) == (expected, expected)


def test_what_the_servers_parser_has_no_memory_for_is_not_given_to_it() -> None:
    assert not fits_jsonb(many(b"0", JSONB_VALUES_MAX + 2))
    assert fits_jsonb(b'"%b"' % (b"x" * 2 * JSONB_VALUES_MAX))
    assert not fits_jsonb(bytes(JSONB_BYTES_MAX + 1))
    assert not fits_jsonb(nested(JSONB_DEPTH_MAX + 1))
