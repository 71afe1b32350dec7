"""No lookup reads more pages as the tables grow, whatever the statistics were when it was planned."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from itertools import count, product
from typing import Any

import pytest

from allsource import PostgresEventStreamRepository
from allsource.config.schema import Limits
from allsource.storage.model.answers import AppendResult, StreamAppend
from allsource.storage.model.appends.append import AppendRequest, append_part, check_append
from allsource.storage.model.entry import NOOP, Mark, make_entry, make_gap
from allsource.storage.model.errors import NotFound, WrongExpectedVersion
from allsource.storage.model.events import NewEvent
from allsource.storage.model.index_rows import INDEXES, LABEL_SLICES, SLICES, TAG_SLICES
from allsource.storage.model.labels import Match
from allsource.storage.model.partition import partition_of_tag
from allsource.storage.model.reads.finding import FindEvents, Search
from allsource.storage.model.reads.pages import ReadStream, ReadTag
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.timers import SetTimer
from allsource.storage.model.times import as_datetime
from allsource.storage.postgres import (
    deleted_counts,
    deleting,
    group_positions,
    log_indexes,
    log_tables,
    scavenging,
)
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.group_commit import SmallAppend, read_timers, store_all
from allsource.storage.postgres.histories import Histories
from allsource.storage.postgres.migrate import REPOSITORY, SchemaOwner, prepare
from allsource.storage.postgres.overlay import Layer, Rewritten
from allsource.storage.postgres.pages import stream_ranges
from allsource.storage.postgres.searching import LOOKUPS_MAX, search
from allsource.storage.postgres.target import parse_target
from tests.support.store_repository import StoreRepository

pytestmark = pytest.mark.postgres

Operations = dict[str, Callable[[], Awaitable[Any]]]

ROWS = 12_000
PAGES_MAX = 140
"""Enough for an append of two events. An index of `ROWS` names has more than 200 pages."""
REMOVAL_PAGES = 75
"""What a deletion may read in addition, because it changes or deletes an event, and looks for snapshots."""
PARTITION = partition_of_tag("t")
END = 1 << 62
PAGES = """
    SELECT sum(pg_stat_get_xact_blocks_fetched(oid))::bigint FROM pg_class
    WHERE relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = current_schema())
"""
# Long names make the indexes large. Every second event belongs to one long stream.
NAME = "'m{t}' || repeat('-', 100) || lpad(n::text, 6, '0')"
LONG = "long{t}"
DIGEST = b"d" * 100
GROW_EVENTS = f"""
    INSERT INTO event_streams (stream_id, partition_id, current_version, watermark)
    SELECT {NAME}, {PARTITION}, 1, 1 FROM generate_series(1, {ROWS}) n
    UNION ALL SELECT '{LONG}', {PARTITION}, {ROWS}, {ROWS};
    INSERT INTO events (id, stream_id, version, partition_id, position, tag, tag_number, event_type,
                        timestamp, encoding, data, metadata_bytes, append_position, part_count)
    SELECT gen_random_uuid(), CASE k WHEN 0 THEN {NAME} ELSE '{LONG}' END, CASE k WHEN 0 THEN 1 ELSE n END,
           {PARTITION}, 1000 + 2 * n + k, 't', 1000 + 2 * n + k, 'Common', to_timestamp(n), 0, '1', '',
           1000 + 2 * n + k, 1
    FROM generate_series(1, {ROWS}) n, generate_series(0, 1) k;
    INSERT INTO marks SELECT {PARTITION}, {NAME}, 1, 1, 1 FROM generate_series(1, {ROWS}) n;
    UPDATE partitions SET last_position = 100000, last_timestamp_us = {ROWS}000000
    WHERE partition_id = {PARTITION}
"""


def log_rows(first: int, last: int) -> str:
    """Entries of log 0 that each start a stream, continue `LONG` and move a mark."""
    numbers = f"generate_series({first}, {last}) n"
    return f"""
        INSERT INTO log SELECT 0, n, 1, 1, 2 * n - 1, 2, n, n = 1, repeat('r', 100)::bytea FROM {numbers};
        INSERT INTO log_parts
        SELECT 0, CASE k WHEN 0 THEN {NAME} ELSE '{LONG}' END, CASE k WHEN 0 THEN 1 ELSE n END, 1, n, k, k,
               n, uuid_send(gen_random_uuid()), 't', 2 * n - 1 + k
        FROM {numbers}, generate_series(0, 1) k;
        INSERT INTO log_marks SELECT 0, {NAME}, n, 0, 1, 1 FROM {numbers};
        INSERT INTO log_labels SELECT 0, repeat('d', 100)::bytea, n, 1, n, 0 FROM {numbers}
    """


def name(number: int) -> str:
    return f"m{{t}}{'-' * 100}{number:06}"


class OneConnection:
    """A pool whose work all runs in the test's transaction, which the server's counters cover."""

    def __init__(self, connection: Any) -> None:
        self.fetch = connection.fetch
        self.histories = Histories()
        self._connection = connection

    async def transaction(self, work: Callable[[Any], Awaitable[Any]], **_: bool) -> Any:
        return await work(self._connection)


@pytest.fixture
async def connection(postgres_url: str) -> AsyncIterator[Any]:
    target = parse_target(postgres_url)
    connection = await connect(target)
    await prepare(connection, target, SchemaOwner(REPOSITORY, 32))
    yield connection
    await connection.close()


async def too_expensive(connection: Any, operations: Operations) -> dict[str, int]:
    found = {}
    for what, operation in operations.items():
        before = await connection.fetchval(PAGES)
        with suppress(NotFound, WrongExpectedVersion):
            await operation()
        if (
            pages := await connection.fetchval(PAGES) - before
        ) > PAGES_MAX + REMOVAL_PAGES * what.startswith(("truncate", "erase", "delete")):
            found[what] = pages
    return found


async def check(connection: Any, operations: Operations, grow: str, tables: str, *, analyze: bool) -> None:
    if analyze:
        await connection.execute(f"VACUUM ANALYZE {tables}")
    await connection.execute("BEGIN")
    await too_expensive(connection, operations)
    before = await connection.fetchval(PAGES)
    await connection.execute(grow)
    assert await connection.fetchval(PAGES) - before > ROWS, "the server does not count pages"
    found = {"planned while small": await too_expensive(connection, operations)}
    await connection.execute("DISCARD PLANS")
    found["planned with old statistics"] = await too_expensive(connection, operations)
    await connection.execute(f"ANALYZE {tables}")
    found["planned with new statistics"] = await too_expensive(connection, operations)
    assert found == {when: {} for when in found}


@pytest.mark.parametrize("analyzed_at", [None, 0, 1, 5])
async def test_a_repository(connection: Any, postgres_url: str, analyzed_at: int | None) -> None:
    events = PostgresEventStreamRepository(postgres_url, clock_us=lambda: 1)
    events._engine._pool = OneConnection(connection)  # type: ignore[assignment]
    events._engine.freshness.is_required = False
    numbers, retried = count(1), NewEvent.json("Rare")
    middle = as_datetime(ROWS // 2 * 1_000_000)

    def append(*streams: str, **options: Any) -> Awaitable[Any]:
        return events.append(*[StreamAppend(s, [NewEvent.json("Rare")], "any") for s in streams], **options)

    def read(**options: Any) -> Callable[[], Awaitable[Any]]:
        return lambda: events.read_partition(PARTITION, limit=3, **options)

    for number in range(analyzed_at or 0):
        await append(f"z{{t}}{number}")
    operations: Operations = {
        "info": lambda: events.get_stream_info("z{t}0"),
        "info of none": lambda: events.get_stream_info("zz"),
        "stream": lambda: events.read_stream(LONG, from_version=ROWS // 2, limit=3),
        "stream backward": lambda: events.read_stream(LONG, backward=True, limit=3),
        "stream as of": lambda: events.read_stream(LONG, backward=True, as_of=middle, limit=3),
        "partition": read(from_position=ROWS),
        "partition backward": read(backward=True),
        "rare types": read(types=["Rare", "Absent"], from_position=500),
        "rare types backward": read(types=["Absent"], backward=True),
        "common type": read(types=["Common", "Rare"], from_position=ROWS),
        "many types": read(types=["Common", *map(str, range(20))], from_position=ROWS),
        "since": read(since=middle),
        "until": read(until=middle, from_position=ROWS + 1002),
        "until backward": read(until=middle, backward=True),
        "tag": lambda: events.read_tag("t", from_number=ROWS, limit=3),
        "tag backward": lambda: events.read_tag("t", backward=True, limit=3, types=["Common"]),
        "mark": lambda: events.get_mark(PARTITION, "z"),
        "prefix before all": lambda: events.list_streams(prefix="a"),
        "prefix after all": lambda: events.list_streams(prefix="z"),
        "page of streams": lambda: events.list_streams(prefix="m", after=name(ROWS // 2), limit=3),
        "streams of a partition": lambda: events.get_streams_by_partition(PARTITION, limit=3),
        "streams of another partition": lambda: events.get_streams_by_partition(PARTITION ^ 1, limit=3),
        "append with a tag": lambda: append("z{t}0"),
        "append to two": lambda: append("z{t}0", f"z{{t}}new{next(numbers)}"),
        "append with marks": lambda: append("z{t}0", marks=[Mark("z", next(numbers), 1)]),
        "retry": lambda: events.append_to_stream("z{t}0", [retried]),
        "conflict": lambda: events.append_to_stream("zz", [NewEvent.json("Rare")], 77),
        "typical append": lambda: events.append_to_stream(
            f"z{next(numbers)}", [retried._replace(id=None)], 0
        ),
        "gapless": lambda: events.verify_gapless(name(7)),
    }
    tables = "events, event_streams, marks, partitions"
    await check(connection, operations, GROW_EVENTS, tables, analyze=analyzed_at is not None)


@pytest.mark.parametrize("analyze", [False, True])
async def test_shared_statements(connection: Any, postgres_url: str, analyze: bool) -> None:
    store, numbers = StoreRepository(postgres_url), count(1)
    store._engine._pool = OneConnection(connection)  # type: ignore[assignment]
    store.freshness.is_required = False
    await store.append("z{t}0", NewEvent.json("Rare"), labels=["first"])

    async def append(request: AppendRequest) -> None:
        small = SmallAppend(PARTITION, request, check_append(request, Limits()), 0)
        known = await read_timers(connection.fetch, [small], 0) if request.timers else None
        (result,) = await store_all(connection, [small], 1 << 51, 0, known, wait_s=None)
        assert isinstance(result, AppendResult)

    def with_timer() -> AppendRequest:
        part, due = (append_part("z{t}0", [NewEvent.json(each)], "any") for each in ("Rare", "Due"))
        return AppendRequest((part,), timers=(SetTimer(part.stream, "t", 1, True, due.chunks, ()),))

    reads = [ReadStream(LONG, ROWS // 2, 3), ReadStream(LONG, 0, 3, forward=False), ReadStream("zz")]
    operations: Operations = {
        "events": lambda: append(AppendRequest((append_part("z{t}0", [NewEvent.json("Rare")], "any"),))),
        "marks": lambda: append(AppendRequest((), marks=(Mark("z", next(numbers), 1),))),
        "timers": lambda: append(with_timer()),
        "reads": lambda: stream_ranges(store, reads),
    }
    grow = f"{GROW_EVENTS}; INSERT INTO timers SELECT {NAME}, n, '', n, n FROM generate_series(1, {ROWS}) n"
    await check(connection, operations, grow, "events, event_streams, marks, timers", analyze=analyze)


GROW_LABELS = f"""
    {GROW_EVENTS};
    UPDATE events SET labels = ARRAY[repeat('common', 20)]
        || CASE WHEN position % 9000 = 0 THEN '{{rare}}'::text[] END
    WHERE position > 1000;
    INSERT INTO event_labels
    SELECT unnest(labels), partition_id, position, tag, tag_number FROM events WHERE position > 1000
"""


async def test_reads_by_label(connection: Any, postgres_url: str) -> None:
    events = PostgresEventStreamRepository(postgres_url, clock_us=lambda: 1)
    events._engine._pool = OneConnection(connection)  # type: ignore[assignment]
    events._engine.freshness.is_required = False
    common, middle_us = "common" * 20, ROWS // 2 * 1_000_000
    await events.append("z{t}", NewEvent.json("Rare"), labels=["rare"])

    def page(read: Search) -> Callable[[], Awaitable[Any]]:
        return lambda: search(connection, read)

    operations: Operations = {}
    for tag, forward in product(("", "t"), (True, False)):
        find = FindEvents(PARTITION, (common,), tag, limit=3, forward=forward)
        operations |= {
            f"common {tag} {forward}": page(find._replace(from_number=ROWS)),
            f"both {tag} {forward}": page(find._replace(labels=(common, "rare"), limit=100)),
            f"unused {tag} {forward}": page(find._replace(labels=(common, "unused"))),
            f"since {tag} {forward}": page(find._replace(since_us=middle_us)),
        }
    operations["query"] = page(ReadTag("t", query=(Match(["rare"]), Match(["unused", common]))))
    operations["no label"] = page(ReadTag("t", ROWS, 3, query=(Match(types=["Common"]),)))
    tables = "events, event_labels, marks, partitions"
    await check(connection, operations, GROW_LABELS, tables, analyze=True)
    for forward in (True, False):  # no event has the type, so only the bound on its steps ends a page
        read = FindEvents(PARTITION, (common,), forward=forward, types=("Absent",))
        pages = [await page(read)()]
        while pages[-1].next_from:
            pages.append(await page(read._replace(from_number=pages[-1].next_from))())
        assert [found.events for found in pages] == [[]] * (2 * ROWS // LOOKUPS_MAX + 1)


GROW_DELETED = f"""
    {GROW_EVENTS};
    INSERT INTO deleted_parts
    SELECT {PARTITION}, 200000 + n, gen_random_uuid(), {NAME}, 1, 1, 1, 200000 + n, 1000 + n
    FROM generate_series(1, {ROWS}) n
"""


@pytest.mark.parametrize("analyzed_at", [None, 1, 5])
async def test_a_repository_with_deletions(
    connection: Any, postgres_url: str, analyzed_at: int | None
) -> None:
    events = PostgresEventStreamRepository(postgres_url, clock_us=lambda: 1)
    events._engine._pool = OneConnection(connection)  # type: ignore[assignment]
    events._engine.freshness.is_required = False
    numbers, retried, middle = count(1), NewEvent.json("Rare"), as_datetime(ROWS // 2 * 1_000_000)
    async with connection.transaction():
        await events.append("gone{t}", retried)
        for number in range(analyzed_at or 1):
            await events.append(f"z{{t}}{number}", NewEvent.json("Rare"))
        await events.delete("gone{t}")

    def fetch(*arguments: Any) -> Any:
        return lambda: connection.fetch(*arguments)

    operations: Operations = {
        "truncate": lambda: events.truncate(LONG, 1 + next(numbers)),
        "erase": lambda: events.erase(LONG, [ROWS // 2 + next(numbers)]),
        "truncate while small": lambda: events.truncate("z{t}0", 2),
        "erase while small": lambda: events.erase("z{t}0"),
        "delete": lambda: events.delete("z{t}0"),
        "reopen": lambda: events.append("z{t}0", NewEvent.json("Rare")),
        "typical append": lambda: events.append("z", NewEvent.json("Rare")),
        "retry of a deleted event": lambda: events.append("gone{t}", retried),
        "info": lambda: events.get_stream_info(LONG),
        "info of a deleted stream": lambda: events.get_stream_info("gone{t}"),
        "page of streams": lambda: events.list_streams(prefix="m", after=name(ROWS // 2), limit=3),
        "streams of a partition": lambda: events.get_streams_by_partition(PARTITION, limit=3),
        "end of a stream": lambda: events._engine.newest(EventSource("stream", PARTITION, LONG)),
        "end of a tag": lambda: events._engine.newest(EventSource("tag", PARTITION, "t")),
        "count by prefix": fetch(deleted_counts._COUNT, PARTITION, 200_001, 201_000, ["z"]),
        "forget": lambda: deleting.forget(connection, 1, 1),
        "forget an append": lambda: deleting.forget_append(connection, PARTITION, 200_000 + ROWS // 2, 0),
        "superseded erasure": fetch(deleting._ERASURES_AT_POSITIONS, [PARTITION], [ROWS // 2]),
        "successor of an erasure": fetch(deleting._ERASURES_AT_TIMES, [middle]),
        "superseded record": lambda: deleting.delete_at(connection, [(PARTITION, 99_999)]),
        "id that is used again": lambda: deleting.delete_first_ids(connection, [(PARTITION, b"\x80" * 16)]),
        "retention: streams": fetch(scavenging._STREAMS, name(ROWS // 2), "m", "n", 3),
        "retention: first event": fetch(scavenging._FIRST_TIMESTAMP),
        "retention: age": fetch(scavenging._LAST_EXPIRED, LONG, middle),
        "retention: handled": fetch(scavenging._LAST_HANDLED, LONG, ROWS // 2),
        "retention: groups": fetch(group_positions._GROUPS, "$group/", "$group0"),
        "retention: marks": fetch(group_positions._MARKS, [PARTITION], "group/", "group0"),
        "retention: sizes": fetch(scavenging._SIZES, [LONG], [ROWS // 2], [ROWS // 2 + 3]),
        "retention: oldest": fetch(scavenging._OLDEST, LONG, ROWS // 2, ROWS, 3),
    }
    tables = "events, event_streams, marks, partitions, deleted_parts"
    await check(connection, operations, GROW_DELETED, tables, analyze=analyzed_at is not None)


@pytest.mark.parametrize("analyzed_at", [None, 0, 1, 5])
async def test_a_log(connection: Any, analyzed_at: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_indexes, "_ROWS_MAX", 3)
    await connection.execute(log_rows(1, analyzed_at or 0))
    truncation = Layer(has_format_4=True)
    truncation.of(0).truncate(ROWS + 1)
    last = make_entry(
        partition=0, index=ROWS + 9, term=1, kind=NOOP, first_position=END - 1, timestamp_us=1
    )
    rewrite = Layer(rewritten_size=1)
    removed = [[(LONG, ROWS // 3)], [], [], [(name(ROWS // 3), ROWS // 3, 0)], [(DIGEST, ROWS // 3)]]
    rewrite.of(0).rewrite(Rewritten(make_gap(last, ROWS - 2, END - 1), opens_term=False), removed)

    def ask(question: Callable[..., Awaitable[Any]], *arguments: Any, **named: Any) -> Any:
        return lambda: question(connection, 0, *arguments, **named)

    operations: Operations = {
        "load": ask(log_tables.load),
        "entries": ask(log_tables.entries, ROWS // 2, ROWS // 2 + 3, 1000),
        "entries at": ask(log_tables.entries_at, [1, ROWS // 2, ROWS]),
        "position": ask(log_tables.index_of_position, ROWS, END),
        "id": ask(log_indexes.place_of_append, b"\x80" * 16, END),
        "head": ask(log_indexes.head, LONG, END),
        "head of a short stream": ask(log_indexes.head, name(ROWS // 2), END),
        "head of none": ask(log_indexes.head, "zz", END),
        "slices": ask(log_indexes.slices, SLICES, LONG, ROWS // 2, END, True, 3),
        "slices backward": ask(log_indexes.slices, SLICES, LONG, ROWS // 2, END, False, 3),
        "tag slices": ask(log_indexes.slices, TAG_SLICES, "t", ROWS, END, True, 3),
        "tag slices backward": ask(log_indexes.slices, TAG_SLICES, "t", ROWS, END, False, 3),
        "label slices": ask(log_indexes.slices, LABEL_SLICES, DIGEST, ROWS // 2, END, True, 3),
        "label slices backward": ask(log_indexes.slices, LABEL_SLICES, DIGEST, ROWS // 2, END, False, 3),
        "label slices of none": ask(log_indexes.slices, LABEL_SLICES, b"c", 1, END, True, 3),
        "tag head": ask(log_indexes.tag_head, "t", END),
        "tag head of none": ask(log_indexes.tag_head, "u", END),
        "mark": ask(log_indexes.mark, name(1), END),
        "mark of none": ask(log_indexes.mark, "a", END),
        "prefix": ask(log_indexes.streams, "long", "", END, 1000),
        "prefix of none": ask(log_indexes.streams, "a", "", END, 1000),
        "page of streams": ask(log_indexes.streams, "m", name(ROWS // 2), END, 3),
        **{f"rows {i}": ask(log_indexes.rows, i, END, None) for i in INDEXES},
        "rewrite": lambda: log_tables.write(connection, 0, rewrite, {0: 0}),
        "truncation": lambda: log_tables.write(connection, 0, truncation, {0: 0}),
    }
    grow = log_rows((analyzed_at or 0) + 1, ROWS)
    tables = "log, log_parts, log_marks, log_labels"
    await check(connection, operations, grow, tables, analyze=analyzed_at is not None)


async def test_a_prefix_ends_where_its_names_end(postgres_url: str) -> None:
    last = "\U0010ffff"
    names = ["a", "a%", "a_", "ab", "a\ud7ff", "a\ue000", f"a{last}", "a" + last * 31, "b", last * 32]
    async with PostgresEventStreamRepository(postgres_url) as events:
        for stream in names:
            await events.append_to_stream(stream, [NewEvent.json("T")])
        for prefix in ("", last, *names):
            found = [info.stream for info in await events.list_streams(prefix=prefix)]
            assert found == [stream for stream in names if stream.startswith(prefix)]
