"""History is sent in chains of appends, and a failure in a chain stores nothing that follows it."""

import asyncio
from datetime import UTC, datetime, timedelta
from itertools import count
from random import Random

import pytest

from allsource import NewEvent
from allsource.cli.transfer.destination import Destination
from allsource.client import InvalidRequest, QueueFull
from tests.support.imports import event

BEGIN = datetime(2024, 3, 1, tzinfo=UTC)


def history(streams, first=0):
    return [
        event(number, stream, timestamp=(BEGIN + timedelta(seconds=number)).isoformat())
        for number, stream in enumerate(streams, first)
    ]


def stored(cluster):
    return [(each.json(), each.stream, each.timestamp.isoformat()) for each in cluster.db.scan()]


def expected(rows):
    return [(row["data"], row["stream"], row["timestamp"]) for row in rows]


def intercept(monkeypatch, before):
    """Call `before` with the number of the row that an append begins with. Returns the most in flight."""

    async def append(self, request, **named):
        counts["now"] += 1
        counts["most"] = max(counts.values())
        try:
            await before(((request.timestamp_us or 0) - int(BEGIN.timestamp()) * 10**6) // 10**6)
            return await original(self, request, **named)
        finally:
            counts["now"] -= 1

    original, counts = Destination.append, {"now": 0, "most": 0}
    monkeypatch.setattr(Destination, "append", append)
    return counts


@pytest.mark.parametrize(
    "streams", ["s" * 100, "abc" * 34, [f"s{n // 2}" for n in range(100)]], ids=["one", "three", "many"]
)
@pytest.mark.parametrize("is_export", [False, True])
def test_several_appends_are_in_flight(start, monkeypatch, streams, is_export):
    cluster, rows = start(1), history(streams)
    cluster.write(rows)
    if is_export:
        cluster.load("--keep-times")
        cluster.file.unlink()
        cluster.export()
        cluster = start(1)
    counts = intercept(monkeypatch, lambda _: asyncio.sleep(0))
    assert cluster.load("--keep-times") == f"{len(rows)} events imported"
    assert (stored(cluster), counts["most"] >= 16) == (expected(rows), True)


@pytest.mark.parametrize("seed", range(4))
def test_reordered_and_rejected_appends_change_nothing(start, monkeypatch, seed):
    async def disturb(number):
        for _ in range(random.choice([0, 0, 0, 5])):
            await asyncio.sleep(0)
        if counts["now"] > 1 and random.random() < 0.05:
            raise QueueFull("busy")

    random, cluster = Random(seed), start(1)
    earlier, rows = history("abcdeb"), history(random.choices("abcdef", k=120), 6)
    cluster.write(earlier)
    cluster.load("--keep-times")
    cluster.write(rows)
    counts = intercept(monkeypatch, disturb)
    monkeypatch.setattr("allsource.cli.transfer.importer.storing.CHAIN_MAX", 8)
    options = "--keep-times", "--new-events", "--again"
    while "busy" in (printed := cluster.run("import", cluster.file, *options)[1]):
        assert stored(cluster) == expected(earlier + rows)[: len(stored(cluster))], f"seed {seed}"
    assert stored(cluster) == expected(earlier + rows), f"seed {seed}: {printed}"


@pytest.mark.parametrize("streams", ["s" * 30, "ab" * 15, "aaaaaaaaaabaaaaaaaaa"])
def test_nothing_is_stored_after_a_rejected_row(start, monkeypatch, streams):
    async def reject(number):
        if number == 11:
            raise InvalidRequest("rejected")

    cluster, rows = start(1), history(f"b{streams}")
    cluster.write(rows[:1])
    cluster.load("--keep-times")  # so stream b has the version that its next row expects to create
    cluster.write(rows[1:])
    intercept(monkeypatch, reject)
    assert "line 11" in cluster.load("--keep-times", "--new-events", status=1)
    assert stored(cluster) == expected(rows[:11])


def test_another_writer_cannot_take_the_place_of_a_row(start, monkeypatch):
    async def write(number):
        if number in pending:
            pending.remove(number)
            await asyncio.to_thread(cluster.db.append, "s", NewEvent.json("T", "other"))

    cluster, pending = start(1), {10}
    cluster.write(history("s" * 30))
    intercept(monkeypatch, write)
    assert "--new-times" in cluster.load("--keep-times", status=1)
    *rows, last = cluster.data("s").values()
    assert (rows, last) == (list(range(len(rows))), "other")


def test_a_chain_is_sent_again_if_its_appends_wait_for_each_other(start, monkeypatch):
    """After a failover, the client repeats each of them at a random time."""

    async def stall_once(number):
        if number in stalling:
            stalling.remove(number)
            await asyncio.Event().wait()

    cluster, rows, stalling = start(1), history("s" * 30), set(range(9, 15))  # in the chain of rows 7 to 14
    cluster.write(rows)
    intercept(monkeypatch, stall_once)
    monkeypatch.setattr("allsource.cli.transfer.importer.storing._CHAIN_S", 0.05)
    assert cluster.load("--keep-times") == "30 events imported"
    assert (stored(cluster), stalling) == (expected(rows), set())


def test_a_chain_does_not_count_the_rows_of_an_earlier_run(start, monkeypatch):
    """After a failover, the client cannot tell who has stored an append, and reports it as new."""

    async def append(self, request, **named):
        done = await original(self, request, **named)
        return done._replace(duplicate=False) if next(calls) == 0 else done

    cluster, rows, original, calls = start(1), history("s" * 30), Destination.append, count()
    cluster.write(rows)
    cluster.load("--keep-times")
    monkeypatch.setattr(Destination, "append", append)
    assert cluster.load("--keep-times", "--again") == "1 event imported, 29 were there already"
    assert stored(cluster) == expected(rows)
