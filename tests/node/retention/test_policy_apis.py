"""Reading and changing the policies of a real node: in Python, over HTTP and with the command."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import aiohttp
import pytest

from allsource import (
    AccessDenied,
    Backoff,
    Client,
    InvalidRequest,
    NewEvent,
    RetentionPolicy,
    WrongExpectedVersion,
)
from allsource.cli.app import run
from allsource.cli.deletion import retention as commands
from allsource.cli.targets import SECRET_VARIABLE
from allsource.cluster.sockets import long_requests
from allsource.node.http.retention import RetentionRoutes
from allsource.node.retention.service import Retention
from allsource.storage.model.appends.append import AppendRequest, append_part, policy_request
from allsource.storage.model.deletion.retention import SUSPENDED, StoredPolicies
from allsource.storage.model.events import new_event_id
from allsource.testing.node import MemoryNode
from tests.node.members import DEADLINE_S, until
from tests.node.users import grant, listed, token_of, write_users

pytestmark = pytest.mark.long

METRICS = RetentionPolicy("metrics-", max_count=2)
ORDERS = RetentionPolicy("order-", max_age="30d")


@pytest.fixture
def node(tmp_path):
    users = write_users(
        tmp_path / "users.yaml",
        listed("metrics", [grant("delete", streams="metrics-*")]),
        listed("writer", [grant("read", "append")]),
        listed("operator", [grant("ops")]),
    )
    with MemoryNode(users_file=users, partitions=4) as node:
        with node.blocking_client() as client:
            client.append("metrics-1", [NewEvent.json("T", n) for n in range(5)])
        yield node


def client_of(node, user):
    return Client(node.address, secret=token_of(user).text)


async def eventually(condition):
    async with asyncio.timeout(DEADLINE_S):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def call(node, method, query="", body=None, user="metrics", **headers):
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    async with (
        aiohttp.ClientSession(headers={"Authorization": f"Bearer {token_of(user).text}"}) as http,
        http.request(method, f"{node.http}/v1/retention{query}", json=body, headers=headers) as response,
    ):
        return response.status, await response.json(), response.headers.get("ETag")


async def test_a_user_changes_only_the_policies_under_its_grant_and_is_audited(node):
    async with node.client() as root, client_of(node, "metrics") as client:
        await root.set_retention([ORDERS])
        for policies in ([METRICS], [ORDERS, RetentionPolicy("metrics", max_count=1)]):
            with pytest.raises(AccessDenied):
                await client.set_retention(policies, replacing=[ORDERS])
        assert await client.retention() == [ORDERS]
        await client.set_retention([ORDERS, METRICS.as_json()])
        assert await root.retention() == [ORDERS, METRICS]

        async def is_audited():
            records = [event.json() async for event in root.stream("$audit")]
            return any(
                one.get("who") == "metrics" and "metrics-" in str(one.get("prefixes")) for one in records
            )

        async def is_truncated():
            return (await root.stream_info("metrics-1")).first_version == 4

        await eventually(is_truncated)
        await eventually(is_audited)


async def test_other_users_cannot_write_the_stream_of_policies(node):
    async with node.client() as root, client_of(node, "writer") as writer:
        await root.set_retention([ORDERS])
        part = append_part("s", NewEvent.json("T", 1), 1)._replace(stream="$retention")
        request = AppendRequest((part,))  # `append` would not send it
        for attempt in (writer.retention(), writer._append_reserved(request, None)):
            with pytest.raises(AccessDenied):
                await attempt
        with pytest.raises(InvalidRequest):
            await root._append_reserved(request, None)
        with pytest.raises(InvalidRequest):
            await root.delete("$retention")
        assert await root.retention() == [ORDERS]


async def test_subscribers_and_listings_do_not_show_the_policies(node):
    async with node.client() as client:
        await client.set_retention([ORDERS])
        assert [one.stream for one in await client.list_streams()] == ["metrics-1"]
        pages = [await client.read_partition(partition) for partition in range(4)]
        assert {event.stream for page in pages for event in page.events} == {"metrics-1"}


def test_replacing_guards_against_a_lost_update(node):
    with node.blocking_client() as client:
        client.set_retention([ORDERS], replacing=[])
        with pytest.raises(WrongExpectedVersion):
            client.set_retention([METRICS], replacing=[])
        assert client.retention() == [ORDERS]


async def test_of_concurrent_first_policies_one_is_stored_and_equal_ones_all_succeed(node):
    async with node.client() as client:
        every = [[RetentionPolicy("a", max_count=count)] for count in (1, 2)] * 3
        outcomes = await asyncio.gather(*map(client.set_retention, every), return_exceptions=True)
        stored = await client.retention()
        assert [type(outcome) for outcome in outcomes] == [
            type(None) if policies == stored else InvalidRequest for policies in every
        ]


async def test_http_replaces_a_policy_only_with_if_match(node):
    first, more = [METRICS.as_json()], [METRICS.as_json(), {"prefix": "metrics-b", "max_age": "9d"}]
    for policies, status in ((first, 200), (first, 200), (more, 200), (first, 400), ([], 400)):
        assert (await call(node, "PUT", "", {"policies": policies}))[0] == status
    for query in ("", "?dry_run=true"):
        starred = {"policies": [*more, {"prefix": "metrics-c*", "max_age": "9d"}]}
        assert (await call(node, "PUT", query, starred, If_Match="*"))[0] == 400
    _, body, etag = await call(node, "GET")
    assert body == {"policies": more}
    assert (await call(node, "PUT", "", {"policies": []}, If_Match=etag))[0] == 200


def test_a_stored_prefix_with_a_star_stays_until_it_is_removed(node, monkeypatch):
    monkeypatch.setenv(SECRET_VARIABLE, node.secret)
    starred = RetentionPolicy("bill-*", max_age="3650d")

    async def store_unchecked():
        async with node.client() as client:
            await client._append_reserved(policy_request((starred,), new_event_id(), 0), None)

    asyncio.run(store_unchecked())
    for line, status in (
        ("set order-* --max-count 1", 2),
        ("set order- --max-count 1", 0),
        ("remove bill-*", 0),
    ):
        assert run(["retention", *line.split(), "--yes", "--node", node.address]) == status
    with node.blocking_client() as client:
        assert client.retention() == [RetentionPolicy("order-", max_count=1)]


async def test_a_consumer_group_holds_back_only_the_streams_that_it_follows(node):
    async with node.client() as client:

        @client.consumer("billing", prefix="order-")
        async def consumer(event): ...

        async def has_claimed():
            marks = [await client.read_mark(partition, "group/billing") for partition in range(4)]
            return all(mark.generation > 1 for mark in marks)

        running = asyncio.create_task(consumer.run())
        await eventually(has_claimed)
        consumer.stop()
        await running
        await client.append("order-1", [NewEvent.json("T", n) for n in range(5)])
        await client.append("metrics-1", [NewEvent.json("T", n) for n in range(5)])
        await client.set_retention([RetentionPolicy("", max_count=1)])

        async def is_settled():
            first = (await client.stream_info("metrics-1")).first_version
            return first == 10 and (await client.cluster())["retention_holds"]

        await eventually(is_settled)
        assert (await client.stream_info("order-1")).first_version == 1
    async with client_of(node, "writer") as writer:
        assert (await writer.cluster())["retention_holds"] == []
    token = {"Authorization": f"Bearer {token_of('operator').text}"}
    async with aiohttp.ClientSession(headers=token) as http, http.get(f"{node.http}/metrics") as response:
        assert 'allsource_retention_held_events{group="billing"} 4.0' in await response.text()


async def test_http_previews_guards_and_replaces(node):
    body = {"policies": [METRICS.as_json()]}
    assert await call(node, "GET", user="operator") == (200, {"policies": []}, '"0"')
    _, preview, _ = await call(node, "PUT", "?dry_run=true", body)
    assert preview["effects"] == [
        {"prefix": "metrics-", "streams": 1, "events": 3, "held": 0, "held_by_parked": 0}
    ]
    assert await call(node, "PUT", "", body, If_Match='"0"') == (200, body, '"1"')
    for status, query, sent, headers in (
        (412, "", {"policies": []}, {"If_Match": '"0"'}),
        (412, "", {"policies": []}, {"If_Match": "0"}),
        (400, "", {}, {}),
        (400, "", {"policies": [{"prefix": "metrics-", "max_age": "30"}]}, {}),
        (403, "", {"policies": [ORDERS.as_json()]}, {}),
        (403, "?dry_run=true", {"policies": [ORDERS.as_json()]}, {}),
        (403, "", {"policies": []}, {"user": "operator"}),
    ):
        assert (await call(node, "PUT", query, sent, **headers))[0] == status, sent
    assert await call(node, "GET") == (200, body, '"1"')


async def test_a_preview_covers_the_size_limit_that_takes_over_the_streams(node):
    everything, kept = RetentionPolicy("", max_bytes=3000), RetentionPolicy("metrics-2", max_age="1d")
    body = {"policies": [everything.as_json()]}
    async with node.client() as client:
        await client.set_retention([everything, kept])
        await client.append("metrics-2", NewEvent.json("T", "x" * 2950))
        assert (await call(node, "PUT", "", body))[0] == 403  # it would delete from other streams too
        signed = {"Authorization": f"Bearer {node.secret}"}
        _, preview, _ = await call(node, "PUT", "?dry_run=true", body, **signed)
        (effect,) = preview["effects"]
        assert (effect["prefix"], effect["events"]) == ("", 5)
        assert "every stream" in preview["warnings"][0]
        await client.set_retention([everything], replacing=[everything, kept])

        async def is_truncated():
            return (await client.stream_info("metrics-1")).first_version == 6

        await eventually(is_truncated)


def test_the_command_shows_asks_sets_and_removes(node, capsys, monkeypatch):
    monkeypatch.setenv(SECRET_VARIABLE, node.secret)

    def command(line):
        status = run(["retention", *line.split(), "--node", node.address])
        return status, capsys.readouterr().out

    def policies():
        return json.loads(command("list --json")[1])["policies"]

    status, said = command("set metrics- --max-count 2 --dry-run")
    assert (status, "3 events of 1 stream " in said) == (0, True)
    for line in ("set metrics- --max-count 2", "set metrics- --yes", "set metrics- --max-age 30 --yes"):
        assert command(line)[0] == 2, line
    assert command("remove metrics-")[0] == 1
    assert policies() == []
    assert "every stream" in command("set --all-streams --max-age 9d --dry-run")[1]
    assert command("resume")[0] == 0
    assert command("set metrics-1 --max-age 9d --max-bytes 5000 --yes")[0] == 0
    assert command("set --prefix metrics- --max-count 2 --ignore-groups --yes")[0] == 0
    assert policies() == [
        {"prefix": "metrics-1", "max_age": "9d", "max_bytes": 5000},
        {"prefix": "metrics-", "max_count": 2, "wait_for_groups": False},
    ]
    assert "9d" in command("list")[1]
    status, said = command("remove metrics-1")  # the shorter prefix would take over, so it must ask
    assert (status, "3 events" in said) == (2, True)
    assert command("remove metrics-")[0] == command("remove metrics-1")[0] == 0
    assert policies() == []


def test_status_names_the_group_that_holds_retention_back(node, capsys, monkeypatch):
    monkeypatch.setenv(SECRET_VARIABLE, node.secret)
    with node.blocking_client() as client:
        client.group("billing").pause()
        client.set_retention([METRICS])
        asyncio.run(eventually(lambda: asyncio.to_thread(lambda: client.cluster()["retention_holds"])))
    assert run(["status", "--node", node.address]) == 0
    (line,) = [line for line in capsys.readouterr().out.splitlines() if line.startswith("RETENTION")]
    assert "'billing'" in line
    assert " 3 " in line


def test_status_and_metrics_name_parked_events_as_the_cause(node, capsys, monkeypatch):
    async def park_and_expire():
        async with node.client() as client:

            @client.consumer("billing", poison="park", retry=Backoff(attempts=1))
            async def consumer(event, context):
                raise RuntimeError("the payment service is down")

            async def is_held_by_parked():
                return [one["by_parked"] for one in (await client.cluster())["retention_holds"]] == [3]

            await client.group("billing").resume()  # so that it exists before the policy
            running = asyncio.create_task(consumer.run())
            await client.set_retention([METRICS])
            await eventually(is_held_by_parked)
            consumer.stop()
            await running
        token = {"Authorization": f"Bearer {token_of('operator').text}"}
        async with (
            aiohttp.ClientSession(headers=token) as http,
            http.get(f"{node.http}/metrics") as metrics,
        ):
            return await metrics.text()

    assert 'allsource_retention_held_by_parked_events{group="billing"} 3.0' in asyncio.run(
        park_and_expire()
    )
    monkeypatch.setenv(SECRET_VARIABLE, node.secret)
    assert run(["status", "--node", node.address]) == 0
    assert "allsource groups replay billing" in capsys.readouterr().out
    assert (
        run(["retention", "set", "metrics-", "--max-count", "1", "--dry-run", "--node", node.address]) == 0
    )
    assert "parked events are the cause for 4" in capsys.readouterr().out


def test_the_command_lists_previews_and_resumes_suspended_policies(node, capsys, monkeypatch):
    def command(line):
        return run([*line.split(), "--node", node.address]), capsys.readouterr().out

    monkeypatch.setenv(SECRET_VARIABLE, node.secret)
    with node.blocking_client() as client:
        with monkeypatch.context() as patch:  # store them as a restore does
            patch.setattr(StoredPolicies, "next_metadata", lambda self, resumes: SUSPENDED)
            client.set_retention([METRICS])
        asyncio.run(eventually(lambda: asyncio.to_thread(lambda: client.cluster()["suspended_policies"])))
        for line in (
            "status",
            "retention list",
            "retention set a --max-count 1 --yes",
            "retention remove a",
        ):
            status, said = command(line)
            assert (status, "allsource retention resume" in said) == (0, True), line
        status, said = command("retention resume --dry-run")
        assert (status, "3 events of 1 stream now" in said) == (0, True)
        assert command("retention resume")[0] == 2
        assert json.loads(command("retention list --json")[1])["suspended"]
        assert client.stream_info("metrics-1").first_version == 1
        assert command("retention resume --yes")[0] == 0
        asyncio.run(
            eventually(
                lambda: asyncio.to_thread(lambda: client.stream_info("metrics-1").first_version == 4)
            )
        )


def test_the_preview_of_a_deletion_says_when_it_cannot_count_exactly(node, capsys, monkeypatch):
    with node.blocking_client() as client:
        client.truncate("metrics-1", before=4)
    for secret, count in ((node.secret, "2 events"), (token_of("metrics").text, "at most 5 events")):
        monkeypatch.setenv(SECRET_VARIABLE, secret)
        assert run(["delete", "metrics-1", "--dry-run", "--node", node.address]) == 0
        assert capsys.readouterr().out.startswith(count)


def test_concurrent_previews_run_one_after_the_other(node, monkeypatch):
    preview, routed, arrived, running = Retention.preview, RetentionRoutes._preview, [], []

    async def counted(*arguments, **options):
        arrived.append(True)
        return await routed(*arguments, **options)

    async def slow(*arguments):
        running.append(True)
        await until(lambda: len(arrived) > 1)
        assert len(running) == 1
        running.pop()
        return await preview(*arguments)

    def dry_run(_):
        words = ["retention", "set", "metrics-", "--max-count", "1", "--dry-run", "--node", node.address]
        return run(words)

    monkeypatch.setattr(RetentionRoutes, "_preview", counted)
    monkeypatch.setattr(Retention, "preview", slow)
    monkeypatch.setattr(commands, "run_loop", asyncio.run)  # a thread cannot handle signals
    monkeypatch.setenv(SECRET_VARIABLE, node.secret)
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(dry_run, range(2))) == [0, 0]


@pytest.mark.parametrize("is_alive", [True, False])
def test_a_preview_lasts_as_long_as_both_sides_are_alive(node, capsys, monkeypatch, is_alive):
    preview, responds = Retention.preview, commands._responds
    checks, began, ended = [], threading.Event(), threading.Event()

    async def slow(*arguments):
        began.set()
        try:
            await until(lambda: len(checks) > 2 * long_requests.FAILED_CHECKS_MAX)
        except asyncio.CancelledError:
            ended.set()
            raise
        return await preview(*arguments)

    async def check(*arguments):
        await until(began.is_set)
        checks.append(is_alive and await responds(*arguments))
        return checks[-1]

    monkeypatch.setattr(long_requests, "CHECK_EVERY_S", 0.005)
    monkeypatch.setattr(Retention, "preview", slow)
    monkeypatch.setattr(commands, "_responds", check)
    monkeypatch.setenv(SECRET_VARIABLE, node.secret)
    status = run(["retention", "set", "metrics-", "--max-count", "1", "--dry-run", "--node", node.address])
    if is_alive:
        assert status == 0
        assert "deletes 4 events" in capsys.readouterr().out
    else:
        assert status != 0
        assert "stopped responding" in capsys.readouterr().err
        assert ended.wait(DEADLINE_S)
