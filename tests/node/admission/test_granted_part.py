"""A restricted user lists and checks the part that its grants cover, with a token and a node's address."""

import asyncio
import json
from datetime import timedelta
from urllib.request import Request, urlopen

import pytest

from allsource.cli.app import run
from allsource.client import AccessDenied, BlockingClient, Client, NewEvent
from allsource.client.client import timer_pages
from allsource.client.group_names import group_names
from allsource.cluster.protocol.requests import ReadTimers
from allsource.storage.model.timers import Timer
from allsource.storage.reading import timers
from allsource.storage.reading.reader import LogReader
from allsource.testing.node import MemoryNode
from tests.node.users import grant, listed, token_of, write_users

VISIBLE = {
    "shop": ["shop-1", "shop-2", "snapshots-shop-1", "{shop-7}/cart"],
    "plain": ["crm-1", "shop-1", "shop-2"],
}
STREAMS = [*VISIBLE["shop"], "crm-1", "crm-10", "secret-1", "secret-2", "zoo"]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    roles = ["read", "append", "consume", "delete"]
    names = grant("read", "delete", streams="shop-* shop-1* shop-2 crm-1 crm-missing")
    users = write_users(
        tmp_path_factory.mktemp("users") / "users.yaml",
        {"namespace": "shop", "prefixes": ["shop-"]},
        {**listed("shop", []), "grants": [{"roles": roles, "namespace": "shop"}]},
        listed("plain", [names, grant("consume", groups="totals missing marks/*")]),
        listed("writer", [grant("append")]),
    )
    with MemoryNode(users_file=users, partitions=2) as node:
        with node.blocking_client() as client:
            for stream in STREAMS:
                client.append(stream, NewEvent.json("T", 1))
            for group in ("totals-secret", "secret"):
                client.group(group).pause()
        for user, group in (("shop", "shop-mail"), ("plain", "totals")):
            asyncio.run(handle_an_event(node, user, group))
        yield node


async def handle_an_event(node, user, group):
    async with client_of(node, user, Client) as client:

        @client.consumer(group, prefix="shop-")
        async def consumer(event, context):
            consumer.stop()

        await consumer.run()


@pytest.fixture
def command(node, monkeypatch, capsys):
    def call(user, line):
        monkeypatch.setenv("ALLSOURCE_SECRET", token_of(user).text)
        status = run([*line.split(), "--node", node.address])
        out, err = capsys.readouterr()
        assert "secret-" not in out + err
        return status, out, err

    return call


def client_of(node, user, kind=BlockingClient):
    return kind(node.address, secret=token_of(user).text, timeout_s=60)


def over_http(node, user, path):
    request = Request(f"{node.http}{path}", headers={"Authorization": f"Bearer {token_of(user).text}"})
    with urlopen(request, timeout=60) as response:
        return json.load(response)


@pytest.mark.parametrize("user", VISIBLE)
@pytest.mark.parametrize("prefix", ["", "s"])
@pytest.mark.parametrize("limit", [1, 3, 100])
def test_the_pages_of_streams_have_only_the_granted_ones(node, user, prefix, limit):
    expected = [name for name in VISIBLE[user] if name.startswith(prefix)]
    with client_of(node, user) as client:
        for start, after in enumerate(["", *expected]):
            wanted = expected[start : start + limit]
            infos = client.list_streams(prefix=prefix, after=after, limit=limit)
            assert [info.stream for info in infos] == wanted
            query = f"limit={limit}&after={after}{f'&prefix={prefix}' if prefix else ''}"
            page = over_http(node, user, f"/v1/streams?{query}")
            assert [each["stream"] for each in page["streams"]] == wanted
            assert page["next_after"] in (None, *wanted)
        by_partition = [client.list_streams(prefix=prefix, partition=each) for each in range(2)]
        assert sorted(info.stream for infos in by_partition for info in infos) == expected


@pytest.mark.pure
def test_a_listing_examines_no_stream_of_others(node, monkeypatch):
    prefixes, streams = set(), LogReader.streams

    def recorded(self, partition, prefix, *arguments):
        prefixes.add(prefix)
        return streams(self, partition, prefix, *arguments)

    monkeypatch.setattr(LogReader, "streams", recorded)
    with client_of(node, "plain") as client:
        client.list_streams(prefix="s")
    assert "shop-" in prefixes
    assert "s" not in prefixes


@pytest.mark.parametrize(
    ("user", "options"), [("writer", {}), ("shop", {"prefix": "secret-"}), ("shop", {"complete": True})]
)
def test_a_listing_is_refused_if_nothing_is_granted_or_all_is_needed(node, user, options):
    with client_of(node, user) as client, pytest.raises(AccessDenied):
        client.list_streams(**options)


@pytest.mark.parametrize(("user", "groups"), [("shop", ["shop-mail"]), ("plain", ["totals"])])
def test_a_team_lists_and_checks_its_groups(command, user, groups):
    status, out, _ = command(user, "groups list --check --max-age 100h --json")
    assert (status, [each["group"] for each in json.loads(out)]) == (0, groups)
    status, out, _ = command(user, "groups stream shop-1 --json")
    assert (status, [each["group"] for each in json.loads(out)]) == (0, groups)
    status, out, _ = command(user, "status --check --json --timeout 60")
    assert (status, list(json.loads(out)["groups_behind"])) == (0, groups)


@pytest.mark.parametrize("line", ["streams", "read --all-streams", "tail", "tail --ordered --from start"])
def test_a_command_for_all_streams_opens_on_the_granted_ones(command, line):
    status, out, err = command("shop", f"{line} --json")
    assert (status, sorted(json.loads(each)["stream"] for each in out.splitlines())) == (0, VISIBLE["shop"])
    assert line == "streams" or "'shop-'" in err


@pytest.mark.parametrize("line", ["erase --prefix s --yes", "delete --prefix s --yes", "export FILE"])
def test_a_command_that_needs_all_streams_is_not_narrowed(command, tmp_path, line):
    status, _, err = command("shop", line.replace("FILE", str(tmp_path / "export.jsonl")))
    assert status == 1
    assert "[access_denied]" in err


async def test_a_group_without_a_prefix_is_refused_before_it_is_created(node):
    async def handle(event, context):
        pass

    async with client_of(node, "shop", Client) as client:
        with pytest.raises(AccessDenied, match="'shop-'"):
            await client.consumer("shop-all", start="end")(handle).run()
        assert await group_names(client, complete=False) == ["shop-mail"]


@pytest.mark.pure
@pytest.mark.parametrize("by_time", [False, True])
async def test_a_cursor_of_timers_does_not_identify_a_stream(tmp_path, monkeypatch, by_time):
    monkeypatch.setattr(timers, "_PAGE_MARKS", 2)
    users = write_users(tmp_path / "users.yaml", listed("shop", [grant("read", streams="shop-*")]))
    with MemoryNode(users_file=users, partitions=1) as node:
        with node.blocking_client() as client:
            for stream in STREAMS:
                client.append(stream, [], timers=[Timer("due", timedelta(days=1), NewEvent.json("T", 1))])
        async with client_of(node, "shop", Client) as client:
            pages = [page async for page in timer_pages(client, ReadTimers(0, by_time=by_time))]
    assert sorted(timer.stream for page in pages for timer in page.timers()) == ["shop-1", "shop-2"]
    assert len(pages) > 2
    for stream in STREAMS:
        assert not any(timers.stream_mark(stream)[-6:] in page.next_after for page in pages)
