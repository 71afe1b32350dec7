"""`allsource groups` against a node, and its output."""

import asyncio
import json
import threading
from collections.abc import Callable
from io import StringIO
from types import SimpleNamespace

import pytest

from allsource.cli.app import run
from allsource.cli.nodes import status as ask
from allsource.client import Backoff, Context, Event, HandlerFailed, NewEvent
from allsource.cluster.consumer_groups import coordinator, host
from allsource.storage.model.stream_names.groups import FAILED, failures_stream
from allsource.storage.model.times import TIME_FORMS
from allsource.testing.node import MemoryNode
from tests.support.server_fixtures import memory_node

pytestmark = pytest.mark.long

Run = Callable[..., str]


node = memory_node(scope="module", partitions=4)


@pytest.fixture
def groups(node: MemoryNode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    monkeypatch.setenv("ALLSOURCE_SECRET", node.secret)

    def groups(*arguments: str, status: int = 0) -> str:
        assert run(["groups", *arguments, "--node", node.address]) == status
        said = capsys.readouterr()
        return said.out if status == 0 else said.err

    return groups


def test_pause_warns_of_a_member_that_does_not_respond(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(coordinator, "SESSION_US", 100_000)
    monkeypatch.setattr(coordinator, "SETTLING_US", 50_000)
    monkeypatch.setattr(host, "SESSION_US", 600_000_000)  # the node keeps the silent group

    async def join(node: MemoryNode) -> None:
        async with node.client() as client:
            await client._beat("g", "silent")
            await client.group("g").resume()

    with MemoryNode(partitions=1) as node:
        asyncio.run(join(node))
        monkeypatch.setenv("ALLSOURCE_SECRET", node.secret)
        assert run(["groups", "pause", "g", "--node", node.address]) == 0
    assert "have not confirmed it: silent" in capsys.readouterr().err


def test_a_parked_notice_names_the_deleted_stream(node: MemoryNode, groups: Run) -> None:
    with node.blocking_client() as client:
        client.append("reader-1", NewEvent.json("T"))
        client.delete("reader-1")

        @client.consumer("index", prefix="reader-", notices=True, retry=Backoff(1), poison="park")
        def index(event: Event, context: Context) -> None:
            raise ValueError("not purged")

        worker = threading.Thread(target=index.run)
        worker.start()
        try:
            assert _until(lambda: bool(client.group("index").parked()))
        finally:
            index.stop()
            worker.join()
    assert "(about reader-1)" in groups("parked", "index")
    assert json.loads(groups("parked", "index", "--json"))[0]["about"] == "reader-1"
    assert "not purged" in groups("stream", "reader-1")
    assert "'index' has 1 parked event" in groups("list", "--check", status=3)
    groups("delete", "index", "--yes")


def test_a_group_from_its_first_event_to_its_end(node: MemoryNode, groups: Run) -> None:
    handled: list[int] = []
    broken = True
    with node.blocking_client() as client:
        for number in range(4):
            client.append("order-1", NewEvent.json("T", number))

        @client.consumer("billing", prefix="order-", retry=Backoff(1), poison="park")
        def bill(event: Event, context: Context) -> None:
            if broken and event.json() == 2:
                raise ValueError("no such customer")
            handled.append(event.json())

        worker = threading.Thread(target=bill.run)
        worker.start()
        try:
            assert _until(lambda: bool(bill.partitions)), "before, there may be no such group"
            assert _until(lambda: "order-1" in groups("parked", "billing"))
            assert "no such customer" in groups("stream", "order-1", "billing")
            [standing] = json.loads(groups("stream", "order-1", "--json"))
            assert (standing["group"], standing["status"]) == ("billing", "parked")
            assert "no consumer group" in groups("stream", "order-1", "biling", status=1)
            parked = groups("parked", "billing").splitlines()
            assert parked[1].split(maxsplit=4) == [
                "order-1",
                "3",
                "T",
                "1",
                "ValueError('no such customer')",
            ]
            assert json.loads(groups("parked", "billing", "--json"))[1]["version"] == 4
            assert groups("list").splitlines()[1].split()[:3] == ["billing", "running", "1"]
            broken = False
            assert "2 parked events" in groups("replay", "billing")
            assert _until(lambda: handled == [0, 1, 2, 3])
            assert "no parked events" in groups("replay", "billing")
            assert "is paused" in groups("pause", "billing")
            assert _until(lambda: bill.partitions == ())
            assert groups("list").splitlines()[1].split()[1] == "paused"
            groups("reset", "billing", "--yes")
            assert "resumed" in groups("resume", "billing")
            assert _until(lambda: handled == [0, 1, 2, 3] * 2)
        finally:
            bill.stop()
            worker.join()
    shown = groups("show", "billing").splitlines()
    assert shown[0].startswith("group billing: stopped")
    assert shown[1:] == ["up to date: 4 partitions without a member", "filter: prefix='order-'"]
    state = json.loads(groups("show", "billing", "--json"))
    assert [one["partition"] for one in state["partitions"]] == [0, 1, 2, 3]
    for words, rows in ((["reset"], 4), (["reset", "--partition", "1"], 1), (["delete", "--yes"], 4)):
        assert len(groups(*words, "billing", "--dry-run").splitlines()) == rows + 3
    groups("reset", "billing", "--partition", "4", "--dry-run", status=2)
    assert json.loads(groups("show", "billing", "--json")) == state
    assert "after position 2 of partition 3" in groups("skip", "billing", "3", "2")
    groups("delete", "billing", "--yes")
    assert groups("list", "--json") == "[]\n"


def test_a_deleted_group_that_is_still_running_is_shown(node: MemoryNode, groups: Run) -> None:
    with node.blocking_client() as client:

        @client.consumer("mailer")
        def mail(event: Event, context: Context) -> None: ...

        worker = threading.Thread(target=mail.run)
        worker.start()
        try:
            assert _until(lambda: len(mail.partitions) == 4)
            groups("delete", "mailer", "--yes")
            assert _until(lambda: "mailer" in groups("list"))
        finally:
            mail.stop()
            worker.join()
    assert "mailer" in groups("list"), "it has a place to go on from"
    groups("delete", "mailer", "--yes")
    assert groups("list", "--json") == "[]\n"


def test_the_status_shows_the_progress_of_groups(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("ALLSOURCE_SECRET", node.secret)

    def status(*arguments: str) -> str:
        assert run(["status", *arguments, "--node", node.address]) == 0
        return capsys.readouterr().out

    monkeypatch.setattr(ask, "GROUPS_S", 60.0)  # as long as a busy machine may need
    assert "events behind" not in status()
    with node.blocking_client() as client:

        @client.consumer("shipping", prefix="parcel-")
        def ship(event: Event, context: Context) -> None: ...

        worker = threading.Thread(target=ship.run)
        worker.start()
        try:
            assert _until(lambda: len(ship.partitions) == 4)
        finally:
            ship.stop()
            worker.join()
        for number in range(3):
            client.append("parcel-1", NewEvent.json("T", number))
    lines = status().splitlines()
    assert lines[-2].split() == ["group", "state", "members", "events", "behind", "oldest", "parked"]
    name, _, members, behind, _, unit, parked = lines[-1].split()
    assert (name, members, unit, parked) == ("shipping", "0", "s", "0")
    assert int(behind) >= 3
    assert json.loads(status("--json"))["groups_behind"] == {"shipping": int(behind)}
    monkeypatch.setattr(ask, "GROUPS_S", 0.0)
    assert status().splitlines()[-1] == "consumer groups: currently unavailable"
    assert json.loads(status("--json"))["groups_behind"] is None
    assert run(["groups", "delete", "shipping", "--yes", "--node", node.address]) == 0


def test_a_failed_group_is_shown_with_its_error_until_the_event_is_skipped(node, groups):
    with node.blocking_client() as client:
        at = client.append("invoice-1", NewEvent.json("T"))

        @client.consumer("ledger", prefix="invoice-", retry=Backoff(1))
        def book(event, context):
            raise KeyError("total")

        with pytest.raises(HandlerFailed):
            book.run()
    place = str(at.partition), str(at.first_position)
    row = groups("list").splitlines()[1]
    assert row.split()[:3] == ["ledger", "stopped", "0"]
    assert "KeyError('total')" in row
    assert f"skip ledger {' '.join(place)}" in groups("show", "ledger")
    assert "'ledger' has failed" in groups("list", "--check", status=3)
    assert "up to date: 3 partitions" in groups("show", "ledger")
    [failure] = json.loads(groups("show", "ledger", "--json"))["failures"]
    assert (failure["stream"], failure["position"]) == ("invoice-1", at.first_position)
    assert "not paused" in groups("resume", "ledger")
    assert "partition" in groups("skip", "ledger", "4", "1", status=2)
    assert "partition" in groups("reset", "ledger", "--partition", "4", "--yes", status=2)
    assert "no member" in groups("skip", "ledger", *place)
    assert "nothing was skipped" in groups("skip", "ledger", *place)
    assert json.loads(groups("list", "--json"))[0]["last_error"] is None
    groups("delete", "ledger", "--yes")
    for command in ("show", "pause", "resume", "replay"):
        assert "no consumer group" in groups(command, "ledger", status=1)
    assert groups("list", "--json") == "[]\n"


def test_the_check_fails_only_once_an_event_is_old(node, groups):
    with node.blocking_client() as client:
        client.append("late-1", NewEvent.json("T"))
        member = client.consumer("late", prefix="late-")(lambda *_: member.stop())
        member.run()
        groups("list", "--check", "--max-age", "0")
        client.append("late-1", NewEvent.json("T"))
    groups("list", "--check", "--max-age", "1h")
    assert "'late' is stopped" in groups("list", "--check", "--max-age", "0", status=3)
    groups("list", "--max-age", "0", status=2)
    groups("delete", "late", "--yes")


def test_an_ordered_group_is_shown_as_such(node, groups):
    with node.blocking_client() as client:
        client.append("b-1", NewEvent.json("T"))
        member = client.consumer("view", prefix=["a-", "b-"], ordered=True)(lambda *_: member.stop())
        member.run()
    header, row = groups("list").splitlines()
    assert (header.split()[-1], row.split()[-1]) == ("ordered", "yes")
    assert all(text in groups("show", "view") for text in ("ordered", "'a-', 'b-'"))
    shown = json.loads(groups("show", "view", "--json"))
    assert (shown["ordered"], shown["filter"]["prefixes"]) == (True, ["a-", "b-"])
    groups("delete", "view", "--yes")


def test_a_skip_is_advised_only_for_the_next_event(node: MemoryNode, groups: Run) -> None:
    with node.blocking_client() as client:
        client.append("queued-1", [NewEvent.json("T", n) for n in range(3)])

        @client.consumer("queued", prefix="queued-", retry=Backoff(1))
        def fail(event: Event, context: Context) -> None:
            raise ValueError

        with pytest.raises(HandlerFailed):
            fail.run()
        assert "groups skip" in groups("show", "queued")
        record = client.read_stream(failures_stream("queued")).events[-1].json()
        record["position"] += 2  # as a member of 0.4 with concurrency records it
        client.append(failures_stream("queued"), NewEvent.json(FAILED, record))
    shown = groups("show", "queued")
    groups("delete", "queued", "--yes")
    assert ("groups skip" in shown, "would also pass over" in shown) == (False, True)


def _until(condition: Callable[[], bool]) -> bool:
    """Whether the condition holds within a minute."""
    waiting = threading.Event()
    return any(condition() or waiting.wait(0.01) for _ in range(6000))


def test_missing_groups_and_invalid_arguments(groups: Run) -> None:
    assert "no consumer group 'bilking'" in groups("show", "bilking", status=1)
    assert TIME_FORMS in groups("reset", "billing", "--to", "monday", status=2)
    assert "no slash" in groups("pause", "a/b", status=2)


def test_nothing_is_changed_without_a_terminal_to_confirm(
    groups: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Guards against a job without a terminal exiting silently with status 130."""
    monkeypatch.setattr("sys.stdin", StringIO())
    for change in ("reset", "delete"):
        assert "pass --yes" in groups(change, "any", status=2)


def test_a_parked_event_is_discarded(node: MemoryNode, groups: Run) -> None:
    with node.blocking_client() as client:
        client.append("mail-1", [NewEvent.json("T", number) for number in range(2)])

        @client.consumer("mailer", prefix="mail-", retry=Backoff(1), poison="park")
        def bill(event: Event, context: Context) -> None:
            raise ValueError("no such customer")

        worker, group = threading.Thread(target=bill.run), client.group("mailer")
        worker.start()
        try:
            assert _until(lambda: len(group.parked()) == 2)
        finally:
            bill.stop()
            worker.join()
        assert "no such customer" in groups("discard", "mailer", "mail-1", "--dry-run")
        assert group.discarded() == []
        for version in ((), ("--version", "1")):
            assert "discarded version 1 " in groups("discard", "mailer", "mail-1", "--yes", *version)
        assert groups("discarded", "mailer").splitlines()[1].split()[:3] == ["mail-1", "1", "T"]
        assert "1 parked event" in groups("reset", "mailer", "--to", "end", "--yes")
        assert group.discard("mail-1", 2).version == 2
        assert [one["version"] for one in json.loads(groups("discarded", "mailer", "--json"))] == [1, 2]
        group.delete()


async def test_status_estimates_lags_before_its_time_is_over(monkeypatch):
    async def states_of_groups(client, counting_s):
        return [counting_s]

    monkeypatch.setattr(ask, "states_of_groups", states_of_groups)
    with MemoryNode(partitions=1) as node:
        _, (counting_s,) = await ask._status(SimpleNamespace(connect=node.client), 60, security=False)
    assert 0 < counting_s < 60
