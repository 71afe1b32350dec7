"""`allsource cluster` commands and their output, against a fake API whose cluster progresses on its own."""

import asyncio
import json
import re
import signal
import sys
import threading
from collections.abc import Collection, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
import msgspec
import pytest
import structlog

from allsource.cli.app import run
from allsource.cli.control.status import ClusterStatus, warning_lines
from allsource.cli.members import command as members_command
from allsource.cli.members.api import ClusterApi
from allsource.cli.members.planned import Planned
from allsource.cli.members.progress import is_empty, living, progress
from allsource.cli.members.report import (
    head,
    missing_replicas,
    progress_line,
    rate_limit,
    status_json,
    waiting_moves,
)
from allsource.cli.nodes import status as ask
from allsource.cli.targets import DEFAULT_CONFIG
from allsource.cluster.membership import changes
from allsource.cluster.membership.cluster_map import ClusterMap, Member, MemberState
from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.replica_names import node_of
from allsource.cluster.protocol.requests import ClusterView
from allsource.config.load import load_settings
from allsource.config.schema import Limits
from allsource.node.http.app import Access, Administration, Health, make_app
from allsource.node.http.cluster import Change
from allsource.node.http.server import HttpServer
from allsource.node.observe.audit import Audit
from allsource.node.replica.space_status import space_view
from allsource.storage.model.errors import MapChanged
from tests.cluster.membership import layouts
from tests.support.status import with_states
from tests.toy_service import ToyService

EXAMPLE = Path(__file__).parents[2] / DEFAULT_CONFIG


def yaml(port: int, nodes: Collection[int], name: str = "demo") -> str:
    """A config file in which only n1's HTTP address, on `port`, has a listener."""
    lines = [
        f"  - {{id: n{i}, host: 127.0.0.1, port: {100 + i}, http_port: {port if i == 1 else 200 + i}}}"
        for i in nodes
    ]
    return "\n".join([f"cluster_name: {name}", "secret: the nodes' own", "nodes:", *lines, ""])


class ToyCluster:
    """One node that responds for a whole cluster. A change stays in progress for two status requests."""

    def __init__(self) -> None:
        self.service = ToyService()
        self.service.meet = lambda request, reply: ClusterView(self.look())
        self.map: ClusterMap
        self.looks = 0
        self.down: set[str] = set()
        self.last_position = 10
        self.races: list[Change] = []
        """Each is applied to the map just before the next request to change it."""
        self.free: dict[str, int] = {}
        """By machine. If empty, the status has no `space`."""
        self.freed: dict[str, int] = {}
        """The free space by the time of a change."""

    def inventory(self) -> Inventory:
        return (
            layouts.inventory(self.map, *self.down, free=self.free | self.freed)
            if self.free
            else Inventory()
        )

    def living(self) -> set[str]:
        return {member.id for member in self.map.members} - self.down

    async def do_without(self, node: str) -> None:
        """Each partition has enough replicas."""

    async def change(self, make: Change, expected: int | None = None) -> ClusterMap:
        if self.races:
            self.map = self.races.pop(0)(self.map)
        if expected != self.map.version:
            raise MapChanged("the map has changed", map_version=self.map.version)
        self.map, self.looks = make(self.map), 0
        return self.map

    def look(self) -> dict[str, Any]:
        self.looks += 1
        if self.looks == 3:
            self.map = changes.settle(self._arrived())
        view = describe(self.map, self.down, is_moving=self.looks < 3)
        for partition in view["partitions"]:
            partition["last_position"] = self.last_position
        if self.free:
            known = layouts.inventory(self.map, *self.down, free=self.free)
            view["space"] = msgspec.to_builtins(space_view(known, self.map.partitions))
        return view

    def _arrived(self) -> ClusterMap:
        for member in self.map.members:
            if changes.is_awaited(member):
                arrived = Member(
                    member.id,
                    member.host,
                    member.port,
                    member.http_port,
                    member.zone,
                    f"disk of {member.id}",
                )
                self.map = changes.join(self.map, arrived)
        return self.map


def describe(
    newest: ClusterMap, down: Collection[str] = (), *, node: str = "n1", is_moving: bool = False
) -> dict[str, Any]:
    """The `GET /v1/cluster` response for this map. Each partition is led by its first candidate that is
    up."""
    new = [p for p, row in enumerate(newest.replicas[:-1]) if any("@" in replica for replica in row)]
    view = {
        "node": node,
        "pid": 1,
        "cluster": "demo",
        "storage": "rocksdb",
        "durability": "fsync",
        "durability_means": "on disks",
        "map_version": newest.version,
        "nodes": [
            {
                "id": member.id,
                "state": "down" if member.id in down else "up",
                "silent_s": 190 if member.id in down else 0,
                "membership": member.state.value,
                "zone": member.zone,
                "yields": False,
                "damaged": [],
                "incarnation": 1,
                "catch_up_bytes_per_s": 32 << 20,
                "address": f"{member.host}:{member.port}",
                "http_address": f"{member.host}:{member.http_port}",
            }
            for member in newest.members
        ],
        "partitions": [
            {
                "partition": p,
                "owner": next((one for one in newest.nodes_of(p) if one not in down), None),
                "term": 1,
                "replicas": newest.nodes_of(p),
                "wanted": newest.nodes_of(p),
                "commit_index": 10,
                "last_position": 10,
            }
            for p in range(newest.partitions)
        ],
        "moves": [
            {
                "partition": p,
                "voters": ["n1"],
                "wanted": newest.nodes_of(p),
                "catching_up": [
                    {"node": node_of(replica), "missing_entries": 1000}
                    for replica in newest.replicas[p]
                    if "@" in replica
                ],
            }
            for p in new
            if is_moving
        ],
    }
    return with_states(view)


@pytest.fixture
def toy(monkeypatch: pytest.MonkeyPatch) -> Iterator[ToyCluster]:
    monkeypatch.setattr(members_command, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(members_command, "LINE_EVERY_S", 0.0)
    return ToyCluster()


@pytest.fixture
def file(toy: ToyCluster, tmp_path: Path) -> Iterator[Path]:
    """The config file of a three-node cluster whose first node serves in its own thread."""
    loop, started, ports = asyncio.new_event_loop(), threading.Event(), []

    async def serve() -> None:
        app = make_app(
            toy.service,
            limits=Limits(),
            health=Health(metrics_render=lambda: (b"", "text/plain"), readiness=list),
            access=Access(audit=Audit(structlog.wrap_logger(structlog.ReturnLogger()))),
            administration=Administration(secrets=["the nodes' own"], controller=lambda: toy),
        )
        server = HttpServer(app, "127.0.0.1", 0)
        await server.start()
        ports.append(server.port)
        started.set()
        await stopped.wait()
        await server.stop()

    stopped = asyncio.Event()
    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),))
    thread.start()
    assert started.wait(10)
    path = tmp_path / "three.yaml"
    path.write_text(yaml(ports[0], (1, 2, 3)))
    settings = load_settings(path)
    known = {f"n{i}": f"disk of n{i}" for i in (1, 2, 3)}
    toy.map = changes.with_replica_ids(changes.founding_map(settings), known)
    yield path
    loop.call_soon_threadsafe(stopped.set)
    thread.join()
    loop.close()


def grown(file: Path, *nodes: int) -> str:
    """A second config file next to it, with these nodes."""
    port = load_settings(file).node("n1").http_port
    path = file.with_name(f"{len(nodes)}.yaml")
    path.write_text(yaml(port, nodes))
    return str(path)


def test_apply_shows_the_plan_confirms_and_waits_for_all_moves(
    toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    five, toy.free = grown(file, 1, 2, 3, 4, 5), dict.fromkeys(("n1", "n2", "n3"), 1 << 40)
    assert run(["cluster", "apply", five, "--dry-run"]) == 0
    plan = capsys.readouterr().out
    assert plan.startswith("cluster 'demo', version 0 of the map\n")
    assert re.search("^n4 +joins +- +0 -> 19 +0 -> [67]$", plan, re.MULTILINE)
    assert "38 replicas to create, about 3.7G: roughly 40s at up to 32M/s from each node" in plan
    assert toy.map.version == 0

    assert run(["cluster", "apply", five]) == 2
    assert "pass --yes" in capsys.readouterr().err
    assert toy.map.version == 0

    assert run(["cluster", "apply", five, "--yes"]) == 0
    told = capsys.readouterr().err
    assert "waiting for n4, n5 to be started" in told
    assert told.endswith("done: all replicas have caught up and leaders are in place\n")
    assert {member.state for member in toy.map.members} == {MemberState.MEMBER}

    assert run(["cluster", "apply", five, "--yes"]) == 0
    assert "nothing to change" in capsys.readouterr().out


def test_a_file_that_matches_a_new_and_empty_cluster_is_not_a_success(
    toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["cluster", "apply", str(file), "--yes"]) == 0
    toy.last_position = 0
    capsys.readouterr()
    for options in (["--yes"], ["--yes", "--no-wait"], ["--dry-run"], ["--json"]):
        assert run(["cluster", "apply", str(file), *options]) == 1
        said = capsys.readouterr().err
        assert ("nothing was changed" in said, "new machines" in said, "done" in said) == (
            True,
            True,
            False,
        )
    assert run(["cluster", "apply", str(file), "--yes", "--allow-empty"]) == 0
    for _ in range(2):
        assert run(["cluster", "apply", grown(file, 1, 2, 3, 4), "--yes"]) == 0


def test_a_cluster_is_not_called_empty_without_a_replica_of_every_partition(three: ClusterMap) -> None:
    view = describe(three)
    for partition in view["partitions"]:
        partition["last_position"] = 0
    assert is_empty([ClusterStatus.read(with_states(view))])
    view["partitions"][3]["replicas"] = ["n2"]
    assert not is_empty([ClusterStatus.read(with_states(view))])
    assert not is_empty([])


def joins(number: int) -> Change:
    """A node that is started without `apply` asks to join."""
    node = Member(f"n{number}", "127.0.0.1", 100 + number, 200 + number, "", f"disk of n{number}")
    return lambda now: changes.join(now, node)


def renews(now: ClusterMap) -> ClusterMap:
    return changes.renew(now, 0, "n1", now.generation_at(0, "n1") or 0)


def members(toy: ToyCluster) -> list[str]:
    return [one.id for one in toy.map.members if one.state is not MemberState.LEAVING]


def answer(monkeypatch: pytest.MonkeyPatch, *answers: bool) -> list[bool]:
    """Answer the prompts. Returns the answers that are left."""
    left = list(answers)

    def confirm(*_: object, **__: object) -> None:
        if not left.pop(0):
            raise click.Abort

    monkeypatch.setattr(click, "confirm", confirm)
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True))
    return left


@pytest.mark.parametrize("words", ["apply FILE", "remove n3", "remove n3 --dead", "replace n3"])
def test_a_change_outlasts_the_clusters_own_changes_of_the_map(
    toy: ToyCluster, file: Path, monkeypatch: pytest.MonkeyPatch, words: str
) -> None:
    toy.down, toy.races = {"n3"}, [renews, renews]
    left = answer(monkeypatch, True)
    config = [] if "FILE" in words else ["--config", str(file)]
    assert run(["cluster", *words.replace("FILE", grown(file, 1, 2)).split(), *config, "--no-wait"]) == 0
    assert (toy.map.version, left) == (3, [])


@pytest.mark.parametrize("joining", [(4,), (5, 4)])
def test_nodes_of_the_file_may_join_by_themselves_meanwhile(
    toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str], joining: tuple[int, ...]
) -> None:
    toy.races = list(map(joins, joining))
    assert run(["cluster", "apply", grown(file, 1, 2, 3, 4, 5), "--yes", "--json", "--no-wait"]) == 0
    assert members(toy) == ["n1", "n2", "n3", "n4", "n5"]
    assert json.loads(capsys.readouterr().out)["map_version"] == toy.map.version


@pytest.mark.long
@pytest.mark.parametrize(
    ("words", "race"),
    [
        ("apply FILE", joins(5)),
        ("apply FILE", lambda now: changes.leave(now, "n2")),
        ("apply FILE", lambda now: changes.apply(now, now.members, 2)),
        ("remove n3", lambda now: changes.leave(now, "n2")),
        (
            "replace n3",
            lambda now: changes.join(changes.lose(now, "n3"), replace(now.members[2], replica_id="new")),
        ),
    ],
)
def test_a_plan_that_does_something_else_needs_a_new_confirmation(
    toy: ToyCluster, file: Path, monkeypatch: pytest.MonkeyPatch, words: str, race: Change
) -> None:
    config = [] if "FILE" in words else ["--config", str(file)]
    command = ["cluster", *words.replace("FILE", grown(file, 1, 2, 3, 4)).split(), *config, "--no-wait"]
    first, toy.down = toy.map, set() if "FILE" in words else {"n3"}
    for options, answers, status in ((["--yes"], (), 1), ([], (True, False), 130), ([], (True, True), 0)):
        toy.map, toy.races, toy.looks = first, [race], 10
        left = answer(monkeypatch, *answers)
        assert (run([*command, *options]), left) == (status, [])
        assert (toy.map == race(first)) == bool(status)


def test_another_placement_is_shown_and_confirmed(
    toy: ToyCluster, file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    first = toy.map
    for options, answers in ((["--yes"], ()), ([], (True, True))):
        toy.map, toy.races, toy.looks = first, [joins(4)], 10
        left = answer(monkeypatch, *answers)
        assert run(["cluster", "remove", "n3", "--config", str(file), "--no-wait", *options]) == 0
        assert (members(toy), left) == (["n1", "n2", "n4"], [])
        assert re.search("^n4 ", capsys.readouterr().out, re.MULTILINE)


def test_a_change_that_another_one_has_undone_is_not_done(
    toy: ToyCluster, file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    three, change = toy.map.members, toy.change

    async def undone(make: Change, expected: int | None = None) -> ClusterMap:
        made = await change(make, expected)
        toy.map = changes.apply(made, three, 3)
        return made

    monkeypatch.setattr(toy, "change", undone)
    for words in (["apply", grown(file, 1, 2, 3, 4)], ["remove", "n3", "--config", str(file)]):
        assert run(["cluster", *words, "--yes"]) == 1
        assert "done:" not in capsys.readouterr().err


def test_a_signal_at_the_prompt_ends_the_command_and_changes_nothing(
    toy: ToyCluster, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, found = signal.getsignal(signal.SIGTERM), []

    def confirm(*_: object, **__: object) -> None:
        found.append(signal.getsignal(signal.SIGTERM))
        signal.raise_signal(signal.SIGINT)
        found.append("goes on, and hears a `y`")

    monkeypatch.setattr(click, "confirm", confirm)
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True))
    assert run(["cluster", "remove", "n3", "--config", str(file)]) == 130
    assert found == [before], "SIGTERM does what it did before"
    assert toy.map.version == 0


def test_the_plan_shows_addresses_and_a_majority_is_not_cut_off(
    toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    right, stale = file.read_text(), file.with_name("stale.yaml")
    stale.write_text(right.replace(" port: 103", " port: 303"))
    assert run(["cluster", "apply", str(stale), "--dry-run"]) == 0
    assert re.search(r"^n3 +127.0.0.1:103 -> 127.0.0.1:303 +127.0.0.1:203$", capsys.readouterr().out, re.M)

    stale.write_text(stale.read_text().replace(" port: 102", " port: 302"))
    assert run(["cluster", "apply", str(stale), "--json", "--yes", "--no-wait"]) == 1
    shown = capsys.readouterr()
    assert [
        (one["node"], one["before"]["port"], one["after"]["port"])
        for one in json.loads(shown.out)["addresses"]
    ] == [("n2", 102, 302), ("n3", 103, 303)]
    assert "127.0.0.1:302" in shown.err
    assert toy.map.version == 0

    toy.down = {"n2", "n3"}
    assert run(["cluster", "apply", str(stale), "--dry-run"]) == 0, "nodes that are down may have moved"


def test_a_node_is_added_while_a_member_is_down(
    toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first, toy.down = toy.map, {"n3"}
    add = ["cluster", "apply", grown(file, 1, 2, 3, 4), "--yes", "--no-wait"]
    assert (run(add), members(toy)) == (0, ["n1", "n2", "n3", "n4"])
    assert "remove n3 --dead" in capsys.readouterr().out

    toy.looks = 10
    assert run(["cluster", "remove", "n3", "--dead", "--config", str(file), "--yes", "--no-wait"]) == 0
    assert members(toy) == ["n1", "n2", "n4"], "as advised"

    toy.map, toy.looks = first, 10
    assert run(["cluster", "apply", grown(file, 1, 2, 4), "--yes", "--no-wait"]) == 0, "in its place"


def test_a_member_is_removed(toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["cluster", "remove", "n3", "--config", str(file), "--yes", "--no-wait"]) == 0
    shown = capsys.readouterr().out
    assert "n3    leaves  -     32 -> 0  10 -> 0" in shown
    assert "2 replicas, not 3" in shown
    left = toy.map.member("n3")
    assert left is not None
    assert left.state is MemberState.LEAVING
    assert run(["cluster", "remove", "n9", "--config", str(file), "--yes"]) == 2
    assert "the cluster has no member 'n9'; its members are n1, n2, n3" in capsys.readouterr().err


@pytest.mark.parametrize(("nodes", "survived"), [((1,), 0), ((1, 2), 0), ((1, 2, 3, 4), 1)])
def test_a_plan_says_when_the_result_survives_no_failure(
    toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str], nodes: tuple[int, ...], survived: int
) -> None:
    command = ["cluster", "apply", "--config", grown(file, *nodes), "--dry-run"]
    assert run(command) == 0
    assert ("survives no failure" in capsys.readouterr().out) == (not survived)
    assert run([*command, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["failures_survived"] == survived


def test_a_lost_disk_is_replaced(toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["cluster", "replace", "n2", "--config", str(file), "--yes"]) == 1
    assert "n2 is up" in capsys.readouterr().err
    toy.down = {"n2"}
    for_programs = ["cluster", "replace", "n2", "--config", str(file), "--json", "--no-wait"]
    assert run(for_programs) == 0
    plan = json.loads(capsys.readouterr().out)
    assert plan["cluster"] == "demo"
    assert len(plan["moves"]) == 32
    assert toy.map.version == 0, "without --yes, JSON is only the plan"
    assert run([*for_programs, "--yes"]) == 0
    assert json.loads(capsys.readouterr().out) == plan
    assert toy.map.removed == {"disk of n2": 1}


def test_status_as_text_and_json(toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    toy.looks, toy.down = 10, {"n3"}
    assert run(["cluster", "status", "--config", str(file)]) == 0
    shown = capsys.readouterr().out
    assert shown.startswith("cluster 'demo': 3 members, version 0 of the map; n3 is down\n")
    assert "n3 has been down for 3m10s: a replica is missing for 32 partitions (0-31)" in shown
    assert run(["cluster", "status", "--config", str(file), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["settled"] is False
    assert [one["node"] for one in found["members"]] == ["n1", "n2", "n3"]
    toy.down = set()
    assert run(["cluster", "status", "--config", str(file)]) == 0
    assert "; healthy\n" in capsys.readouterr().out
    assert run(["cluster", "status", "--config", str(file), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["settled"] is True


@pytest.mark.parametrize("what", ["apply FILE --yes", "remove n3 --yes", "replace n2 --yes", "status"])
def test_the_file_of_another_cluster_is_rejected(
    toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str], what: str
) -> None:
    other = file.with_name("other.yaml")
    other.write_text(yaml(load_settings(file).node("n1").http_port, (1, 2, 3), "other"))
    toy.down = {"n2"}
    words = what.replace("FILE", str(other)).split()
    named = [] if "apply" in words else ["--config", str(other)]
    assert run(["cluster", *words, *named]) == 1
    assert "another cluster: 'other'" in capsys.readouterr().err
    assert toy.map.version == 0


def test_a_cluster_that_does_not_respond(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "silent.yaml"
    file.write_text(yaml(201, (1, 2, 3)))
    assert run(["cluster", "status", "--config", str(file)]) == 1
    assert "no node of the cluster responds; tried 127.0.0.1:201" in capsys.readouterr().err


async def test_watching_outlasts_an_outage(
    three: ClusterMap, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The outage of one restarting node, or of all nodes after a power cut."""
    monkeypatch.setattr(members_command, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(members_command, "LINE_EVERY_S", 0.0)

    class FlakyApi(ClusterApi):
        looks = 0

        async def _ask_all(self, path: str) -> dict[str, bytes]:
            self.looks += 1
            return {"address": json.dumps(describe(three)).encode()} if self.looks > 4 else {}

    await members_command.watch(FlakyApi(load_settings(EXAMPLE)), three.version, until_done=True)
    outage, end = capsys.readouterr().err.splitlines()
    assert outage.startswith("no node of the cluster responds; tried 127.0.0.1:8101")
    assert end == "done: all replicas have caught up and leaders are in place"


# -- what follows from pictures


@pytest.fixture
def three(tmp_path: Path) -> ClusterMap:
    path = tmp_path / "three.yaml"
    path.write_text(yaml(201, (1, 2, 3)))
    return changes.founding_map(load_settings(path))


def test_only_joined_nodes_determine_who_is_up(three: ClusterMap) -> None:
    """A node with an empty directory also responds, but knows only itself."""
    wiped = describe(three, {"n1", "n3"}, node="n2")
    wiped["partitions"] = [{**one, "owner": None, "term": 0} for one in wiped["partitions"]]
    statuses = [ClusterStatus.read(one) for one in (wiped, describe(three, {"n2"}))]
    assert living(statuses) == {"n1", "n3"}


def test_a_change_is_done_when_all_nodes_apply_it_and_lead_as_planned(three: ClusterMap) -> None:
    newer = changes.renew(three, 5, "n2", 0)
    statuses = [ClusterStatus.read(describe(newer)), ClusterStatus.read(describe(three, node="n2"))]
    assert progress(statuses, newer.version + 1) is None, "nobody knows that version"
    late = progress(statuses)
    assert late is not None
    assert late.late == ("n2",)
    assert not late.is_done
    assert progress_line(late) == "waiting for n2 to apply the new map"

    off_preferred_leader = describe(three)
    off_preferred_leader["partitions"][7]["owner"] = "n3"
    found = progress([ClusterStatus.read(with_states(off_preferred_leader))])
    assert found is not None
    assert progress_line(found) == "1 partition is returning to the preferred leader"
    off_preferred_leader["nodes"][1]["state"] = "suspect"  # transient: it will lead
    found = progress([ClusterStatus.read(with_states(off_preferred_leader))])
    assert found is not None
    assert not found.is_done
    found = progress([ClusterStatus.read(describe(three, {"n2"}))])  # which cannot lead what it should
    assert found is not None
    assert found.is_done
    assert "n2 is down" in progress_line(found)
    assert missing_replicas(found) == [
        "n2 has been down for 3m10s: a replica is missing for 32 partitions (0-31)"
    ]


def test_no_command_waits_for_a_lost_member_to_join(three: ClusterMap) -> None:
    view = describe(changes.lose(three, "n3"), {"n3"})
    for lost in (False, True):
        view["nodes"][2]["lost"] = lost
        now = progress([ClusterStatus.read(with_states(view))])
        assert (now.is_done, now.awaited) == (lost, [] if lost else ["n3"])


def test_status_shows_the_space_that_any_node_reports(
    three: ClusterMap, capsys: pytest.CaptureFixture[str]
) -> None:
    disk = {"machine": "n2", "level": "tight", "total_bytes": 4 << 30, "free_bytes": 1 << 30}
    disk |= {"checkpointed": False}
    disk |= {"reclaimable_bytes": 0, "reserve_bytes": 0, "stored_bytes": 3 << 30, "seconds_left": 7200}
    sizes = [{"partition": p, "bytes": (p + 1) << 20, "replicas": {}} for p in range(32)]
    space = {"machines": [disk], "partitions": sizes, "outdated": [], "down": [], "overdue": []}
    views = describe(three, node="n1"), {**describe(three, node="n2"), "space": space}
    now = progress(list(map(ClusterStatus.read, views)))
    members_command.show(now)
    for shown in (capsys.readouterr().out, "\n".join(members_command._lines(now))):
        assert all(part in shown for part in (f"[{'#' * 15}-----]", "tight", "2h00m", "32M"))
    assert list(members_command.status_json(now)["space"]["partitions"]) == sizes


def test_status_shows_the_progress_of_the_node_that_has_seen_most(three: ClusterMap) -> None:
    def status(node: str, total: int) -> ClusterStatus:
        amounts = {"progress": 1 - 10 / total, "bytes_total": total << 20, "bytes_left": 10 << 20}
        move = {"partition": 32, "wanted": ["n2"], "voters": ["n1"], "catching_up": []}
        state = {"leader": "n1", "holders": ["n1"], "state": "copying", "blocked_by": ""}
        rebalance = {
            **amounts,
            "bytes_per_s": 2 << 20,
            "seconds_left": 5,
            "moves": [move | state | amounts],
        }
        return ClusterStatus.read(
            with_states({**describe(three, node=node), "moves": [move], "rebalance": rebalance})
        )

    line = progress_line(progress([status("n1", 10), status("n2", 40)]))
    for part in ("cluster map", f"[{'#' * 15}-----]", "30M of 40M", "2.0M/s", "5s left"):
        assert part in line


@pytest.mark.parametrize("size", ["fast", "0", "2GiB"])
def test_a_rate_out_of_range_is_a_usage_error(size: str) -> None:
    assert run(["cluster", "rate", size, "--config", str(EXAMPLE)]) == 2


@pytest.mark.parametrize("rate", [1 << 20, 1_300_000, 32 << 20, 1000 << 20, 1 << 30])
def test_a_rate_is_accepted_as_it_is_printed(rate: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def record(_settings: object, request: dict[str, int]) -> None:
        rates.append(request["bytes_per_s"])

    rates: list[int] = []
    monkeypatch.setattr("allsource.cli.members.command._rate", record)
    printed = rate_limit([rate]).split()[2]
    for form in (printed, printed.removesuffix("/s"), f"{rate / (1 << 20):,.1f} MiB/s", f"{rate}B/s"):
        assert run(["cluster", "rate", form, "--config", str(EXAMPLE)]) == 0, form
    assert rates == pytest.approx([rate] * 4, rel=0.05)


@pytest.mark.parametrize("has_quorum", [True, False])
def test_status_advises_no_removal_of_a_node_that_a_quorum_may_need(three: ClusterMap, has_quorum) -> None:
    view = describe(three, {"n3"})
    view["nodes"][2]["lost"] = True
    catching_up = [{"node": "n3", "missing_entries": None}]
    view["moves"] = [{"partition": 1, "voters": ["n1"], "wanted": ["n3"], "catching_up": catching_up}]
    view["partitions"][0]["owner"] = "n1" if has_quorum else None
    status = ClusterStatus.read(with_states(view))
    lines = [*warning_lines(status), *missing_replicas(progress([status]))]
    assert sum("--dead" in line for line in lines) == (2 if has_quorum else 0)


@pytest.mark.parametrize(
    ("preferred", "cordoned", "ends"), [("n3", "", True), ("n2", "", False), ("n3", "n1", False)]
)
def test_a_cordon_waits_beside_a_blocked_move_only_for_leaders_that_can_move(
    three, preferred, cordoned, ends
):
    view = describe(three)
    for node in view["nodes"]:
        node["cordoned"] = node["id"] == cordoned
    view["partitions"][0] |= {"owner": "n1", "wanted": [preferred, "n1"]}
    move = {"partition": 1, "leader": "n2", "holders": ["n1", "n2"], "wanted": ["n1", "n2", "n3"]}
    amounts = {"progress": 0, "bytes_total": 0, "bytes_left": 0}
    view["rebalance"] = {"moves": [{**move, **amounts, "state": "blocked", "blocked_by": "no space"}]}
    assert progress([ClusterStatus.read(with_states(view))]).waits_only_for_blocked_moves == ends


def test_status_says_why_moves_wait(three: ClusterMap) -> None:
    reasons = ["n4 must be up and have caught up"] * 2 + [""]
    moves = [
        {"partition": p, "voters": ["n1"], "wanted": ["n4"], "catching_up": [], "waiting": reason}
        for p, reason in enumerate(reasons)
    ]
    found = progress([ClusterStatus.read({**describe(three), "moves": moves})])
    assert found is not None
    assert waiting_moves(found) == ["2 partitions (0-1) cannot move yet: n4 must be up and have caught up"]
    assert [move["waiting"] for move in status_json(found)["moves"]] == reasons


def test_an_outage_is_reported_first(three: ClusterMap) -> None:
    lost = describe(three, {"n2", "n3"})
    for one in lost["partitions"]:
        one["owner"] = None if one["partition"] < 30 else "n2"  # the last known leader
    lost["nodes"][0]["damaged"] = [4]
    found = progress([ClusterStatus.read(with_states(lost))])
    assert found is not None
    said = head(found).partition("; ")[2]
    assert said == (
        "no quorum, so no writes: 32 partitions (0-31); n1 is damaged: 1 partition (4);"
        " n2 is down; n3 is down"
    )
    assert progress_line(found) == "32 partitions have no leader"
    assert not found.is_done, "who waits for a change waits for owners too"
    assert status_json(found)["settled"] is False


@pytest.mark.parametrize("full", [1, 3])
def test_status_names_full_disks_and_the_partitions_that_reject_events(
    three: ClusterMap, full: int
) -> None:
    seen = describe(three)
    for node in seen["nodes"][:full]:
        node["yields"] = True
    found = progress([ClusterStatus.read(with_states(seen))])
    assert found is not None
    assert "n1 has a full disk" in head(found)
    assert ("32 partitions (0-31)" in head(found)) == (full == 3)
    assert status_json(found)["settled"] is False


def test_plain_status_counts_partitions_without_a_leader(
    three: ClusterMap, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    lost = describe(three, {"n1", "n2", "n3"})

    async def seen(*_: object) -> tuple[dict[str, Any], None]:
        return lost, None

    monkeypatch.setattr(ask, "_status", seen)
    assert run(["status", "--config", str(tmp_path / "three.yaml")]) == 0
    assert "NO_QUORUM: no quorum, so no writes: 32 partitions" in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize("command", ["status", "status --json", "cluster status", "cluster status --json"])
@pytest.mark.parametrize(
    ("changed", "fields", "exit_status"),
    [
        (0, {}, 0),
        (1, {"state": "suspect"}, 0),
        (1, {"damaged": [4]}, 3),
        (1, {"yields": True}, 3),
        (3, {"yields": True}, 1),
        (1, {"state": "down"}, 3),
        (2, {"state": "down"}, 1),
    ],
)
def test_check_tells_an_outage_from_a_degraded_cluster(
    toy: ToyCluster,
    file: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    command: str,
    changed: int,
    fields: dict[str, Any],
    exit_status: int,
) -> None:
    view = describe(toy.map, {"n3"} if "state" in fields else ())  # the others lead in place of n3
    for node in view["nodes"][3 - changed :]:
        node.update(fields)
    view = with_states(view)

    async def fetch(*_: object) -> tuple[dict[str, Any], None]:
        return view, None

    monkeypatch.setattr(ask, "_status", fetch)
    toy.service.meet = lambda request, reply: ClusterView(view)
    words = [*command.split(), "--config", str(file)]
    assert run(words) == 0
    unchecked = capsys.readouterr()
    assert run([*words, "--check"]) == exit_status
    checked = capsys.readouterr()
    assert (checked.out, "n3" in checked.err) == (unchecked.out, bool(exit_status))


def four_with_room(toy: ToyCluster, replicas: float) -> None:
    """Removing n4 gives each other machine 8 replicas."""
    toy.map = changes.settle(changes.join(toy.map, Member("n4", "127.0.0.1", 104, 204, replica_id="4")))
    toy.looks = 3  # nothing is moving
    toy.free = dict.fromkeys(toy.map.machines(), int(2 * layouts.RESERVE + replicas * layouts.SIZE))


def test_a_plan_refuses_copies_that_would_wait_unless_it_is_forced(
    toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    four_with_room(toy, 7)
    before, words = toy.map, ["cluster", "remove", "n4", "--config", str(file), "--no-wait"]
    assert run([*words, "--json"]) == 0
    plan = json.loads(capsys.readouterr().out)
    assert plan["lacking_bytes"] == dict.fromkeys(("n1", "n2", "n3"), layouts.SIZE)
    assert [each["free_bytes_before"] for each in plan["space"]] == [toy.free["n1"]] * 3
    assert (run([*words, "--yes"]), toy.map) == (1, before)
    assert "--force" in capsys.readouterr().err
    assert run([*words, "--yes", "--force"]) == 0
    assert toy.map.version == before.version + 1


@pytest.mark.parametrize(("room", "warnings"), [(8, 3), (12, 0)])
def test_a_plan_warns_of_a_machine_that_it_leaves_tight(
    toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str], room: int, warnings: int
) -> None:
    four_with_room(toy, room)
    assert run(["cluster", "remove", "n4", "--config", str(file), "--no-wait", "--yes"]) == 0
    shown = capsys.readouterr().out
    assert (shown.count("warning:"), shown.count("2.3G -> 3.1G")) == (warnings, 3)


@pytest.mark.parametrize(("room", "warnings"), [(3, 1), (30, 0)])
def test_a_plan_warns_of_a_new_process_that_gets_nothing(
    toy: ToyCluster, file: Path, room: int, warnings: int
) -> None:
    toy.free, toy.looks = {"n1": 2 * layouts.RESERVE + room * layouts.SIZE}, 3
    process = Member("n4", "127.0.0.1", 104, 204, machine="n1")
    after = changes.apply(toy.map, [*toy.map.members, process], 3, toy.inventory())
    assert len(Planned.of(toy.map, after, [ClusterStatus.read(toy.look())], 1).warnings()) == warnings


def test_the_plan_that_the_cluster_has_committed_is_the_one_that_is_printed(
    toy: ToyCluster, file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    four_with_room(toy, 100)
    toy.map = changes.settle(changes.join(toy.map, Member("n5", "127.0.0.1", 105, 205, replica_id="5")))
    toy.freed, before = {"n1": 0}, toy.map
    assert run(["cluster", "remove", "n5", "--config", str(file), "--no-wait", "--yes", "--json"]) == 0
    moves = {(move["partition"], move["to"]) for move in json.loads(capsys.readouterr().out)["moves"]}
    assert moves == {(p, n) for p in range(32) for n in {*toy.map.nodes_of(p)} - {*before.nodes_of(p)}}
    assert "n1" not in {node for _, node in moves}


@pytest.mark.parametrize("command", [["replace", "n2"], ["remove", "n2", "--dead"]])
def test_a_dead_member_can_be_removed_if_the_actual_voters_keep_a_quorum(
    toy: ToyCluster, file: Path, command: list[str]
) -> None:
    toy.down = {"n2", "n3"}
    arguments = ["cluster", *command, "--config", str(file), "--yes", "--no-wait"]
    assert run(arguments) == 1

    forced = describe(toy.map, toy.down)
    for one in forced["partitions"]:
        one["replicas"] = ["n1"]
    toy.service.meet = lambda request, reply: ClusterView(forced)
    assert run(arguments) == 0
    assert toy.map.version == 1


def test_a_leaderless_partition_with_only_new_replicas_has_no_data(three: ClusterMap) -> None:
    view = describe(changes.lose(changes.lose(three, "n2"), "n3"))
    view["partitions"][4].update(owner=None, wanted=["n2", "n3"])
    view["partitions"][5].update(owner=None)
    now = progress([ClusterStatus.read(with_states(view))])
    assert now is not None
    assert (now.without_copy, now.is_done) == ([4], False)
