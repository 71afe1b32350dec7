"""What each feature does while its namespace is above the quota, and after the quota is raised."""

import asyncio
from contextlib import ExitStack, suppress
from dataclasses import dataclass

import pytest

from allsource import InvalidRequest, Mark, NewEvent, NotFound, QuotaExceeded, RetentionPolicy, StreamAppend
from allsource.cli.extract.live import check_quota
from allsource.client.calls import Call, RetryAction, judge
from allsource.outbox import Relay
from allsource.typed import Aggregate, EventTypes, Typed
from tests.outbox.shop import Shop
from tests.support.http_workers import call
from tests.support.teams import Teams, started, write_teams
from tests.support.transfers import in_database
from tests.waiting import DEADLINE_S, until

LARGE = "x" * 2000


@pytest.fixture
def teams(tmp_path, capsys):
    with ExitStack() as stack:
        yield Teams(stack, tmp_path, capsys, bytes="1KiB")


async def fill(client):
    """Append until the quota applies."""
    with pytest.raises(QuotaExceeded):  # noqa: PT012
        async with asyncio.timeout(DEADLINE_S):
            while await client.append("shop-filler", NewEvent.json("Filler", LARGE)):  # noqa: ASYNC110
                await asyncio.sleep(0.05)


async def use_the_margin(http):
    """Append as an HTTP worker, until it is rejected again."""
    path = "/v1/streams/shop-filler/events?from_handler=true"
    for count, status in ((300, 201), (300, 201), (1, 403)):
        body = {"events": [{"type": "Filler", "data": LARGE}] * count}
        while (await http.post(path, json=body)).status != status:  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def shows_the_wait(client, name):
    group = client.group(name)
    while not any("QuotaExceeded" in each.error for each in (await group.state()).retries):  # noqa: ASYNC110
        await asyncio.sleep(0.05)


def test_the_rejection_of_a_resent_append_leaves_its_outcome_unknown():
    resent = Call(1, None, 0, False, 0, 0.0, None, may_have_happened=True)
    assert judge(resent, QuotaExceeded("full"), "n1") is RetryAction.UNKNOWN


async def test_writers_in_the_background_wait_and_lose_nothing(teams, tmp_path):
    outbox, seen = Shop(f"sqlite:///{tmp_path}/shop.db"), []
    async with teams.client() as client, teams.http() as http, asyncio.timeout(2 * DEADLINE_S):
        await client.append("shop-in", NewEvent.json("In"))
        await fill(client)
        await use_the_margin(http)
        outbox.append("shop-relayed", "Placed")
        relay, schedule = Relay(client, outbox.url), client.schedule("shop-s", "* * * * * *", type="Tick")

        @client.consumer("shop-python", prefix="shop-in", poison="park")
        async def writer(event, context):
            seen.append(context.attempt)
            await client.append("shop-out", NewEvent.json("Out"))

        @client.consumer("shop-reader", prefix="shop-in")
        async def reader(event, context):
            pass

        async def work_over_http():
            path, options = "/v1/groups/shop-http/members", {"attempts": 1, "poison": "park"}
            options |= {"prefixes": ["shop-in"], "lease_ms": 600_000}
            path += "/" + (await call(http, "POST", path, options))["member"]
            while True:
                if batch := (fetched := await call(http, "POST", f"{path}/fetch"))["batch"]:
                    seen.append(fetched["attempt"])
                    try:
                        await client.append("shop-out", NewEvent.json("Out"))
                    except QuotaExceeded:
                        await call(http, "POST", f"{path}/retry", {"batch": batch, "quota_exceeded": True})
                    else:
                        return await call(http, "POST", f"{path}/ack", {"batch": batch})

        await asyncio.gather(
            *[client.group(f"shop-{each}").resume() for each in ("python", "http", "reader")]
        )
        async with (
            started(writer),
            started(reader),
            started(relay),
            started(schedule),
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(work_over_http())
            await client.group("shop-reader").caught_up()
            await shows_the_wait(client, "shop-python")
            await shows_the_wait(client, "shop-http")
            await until(
                lambda: all(isinstance(each.last_error, QuotaExceeded) for each in (relay, schedule))
            )
            assert outbox.rows("state = 0") == 1
            write_teams(teams.users_file)
            await client.group("shop-python").caught_up()
            await until(lambda: not (outbox.rows() or schedule.last_error), pause_s=0.05)
        assert set(seen) == {1}
        assert [
            (await client.stream_info(f"shop-{each}")).current_version for each in ("out", "relayed")
        ] == [2, 1]


async def test_retention_frees_a_full_namespace_although_it_waits_for_handlers_that_append(teams):
    async with teams.client() as client, asyncio.timeout(2 * DEADLINE_S):
        await client.append("shop-in", [NewEvent.json("In", data) for data in [LARGE] * 1000 + [None]])

        @client.consumer("shop-single", prefix="shop-in")
        async def single(event, context):
            if event.version % 500 == 0:
                await client.append("shop-out", NewEvent.json("Out"))

        @client.consumer("shop-batches", prefix="shop-in", batch=100)
        async def batches(events, context):
            if events[-1].version == 1001:
                await client.append("shop-out", NewEvent.json("Out"))

        await fill(client)
        await asyncio.gather(*[client.group(f"shop-{each}").resume() for each in ("single", "batches")])
        with suppress(NotFound):
            await client.delete("shop-filler")
        await client.set_retention([RetentionPolicy("shop-in", max_count=1)])
        async with started(single), started(batches):
            while True:
                with suppress(QuotaExceeded):
                    await client.append("shop-new", NewEvent.json("New"))
                    break
                await asyncio.sleep(0.1)
        assert (await client.stream_info("shop-out")).current_version == 3


async def test_an_eventsourcing_follower_uses_the_margin(teams):
    async with teams.client() as client, asyncio.timeout(DEADLINE_S):
        await fill(client)
        output = StreamAppend("{shop-Mailer}/1", [NewEvent.json("Sent")])
        while True:
            with suppress(QuotaExceeded):
                await client.append_many([output], marks=[Mark("{shop-Mailer}/shop-Bank", 1, 0)])
                break
            await asyncio.sleep(0.1)
        with pytest.raises(QuotaExceeded):
            await client.append_many([StreamAppend("{shop-Mailer}/1", [NewEvent.json("Sent")])])


@dataclass(frozen=True)
class Count:
    total: int = 0


async def test_a_load_needs_no_snapshot_and_a_key_keeps_no_rejection(teams):
    types = EventTypes()
    types.register("Added")(Count)
    path, body = (
        "/v1/streams/shop-keyed/events",
        {"events": [{"type": "T", "data": 1}], "expected_version": 1},
    )
    async with teams.client() as client, teams.http(**{"Idempotency-Key": "k"}) as http:
        counts = Aggregate(Typed(client, types), Count, lambda _, one: one, schema_version=1, every=1)
        await client.append("shop-1", [types.to_event(Count(total)) for total in (1, 2)])
        await client.append("shop-keyed", NewEvent.json("T"))
        await fill(client)
        assert await counts.load("shop-1") == (Count(2), 2)
        with pytest.raises(QuotaExceeded):
            await call(http, "POST", path, body)

        write_teams(teams.users_file)
        async with asyncio.timeout(DEADLINE_S):
            while (await http.post(path, json=body)).status == 403:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        assert (await client.stream_info("shop-keyed")).current_version == 2


def test_an_import_stops_and_can_be_repeated(teams):
    def is_full():
        try:
            teams.add("shop-filler", LARGE)
        except QuotaExceeded:
            return True
        return False

    teams.file.write_text('{"stream": "shop-1", "type": "T", "data": 1}\n')
    asyncio.run(until(is_full, pause_s=0.05))
    assert "repeat the command" in teams.load(status=1)
    write_teams(teams.users_file)
    asyncio.run(until(lambda: not is_full(), pause_s=0.05))
    assert "1 event imported" in teams.load()


def test_an_undelete_that_a_quota_could_stop_does_not_begin():
    view = {"namespaces": [{"name": "shop", "prefixes": ["shop-"], "size_bytes": 60, "quota_bytes": 100}]}
    check_quota(view, ["shop-1"], 40)
    check_quota(view, ["bank-1"], 41)
    with pytest.raises(InvalidRequest, match="namespace shop"):
        check_quota(view, ["shop-1"], 41)


@pytest.mark.postgres
def test_a_move_that_a_quota_could_stop_does_not_begin(teams, own_url, tmp_path, capsys):
    teams.user = ""
    with in_database(own_url, tmp_path, capsys) as source:
        source.add("shop-1", LARGE)
        status, printed = teams.run("move", source.node.address)
        assert (status, "nothing was moved" in printed, "the namespace shop" in printed) == (1, True, True)
        source.add("shop-1", "it still takes writes")
