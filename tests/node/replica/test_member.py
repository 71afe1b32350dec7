"""How a serving node reports its peers and reacts to failures."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest
import structlog
from structlog.testing import LogCapture

from allsource.cluster.consensus.messages import Heartbeat
from allsource.cluster.protocol.requests import AppendResult, ReadStream
from allsource.node.replica import exit as ending
from allsource.node.replica.exit import (
    EXIT_BROKEN,
    EXIT_DAMAGED,
    EXIT_STORAGE,
    EXIT_SYNC_FAILED,
    EXIT_UNAVAILABLE,
)
from allsource.node.replica.member import ServingNode
from allsource.storage.model.errors import Corrupt, DiskRanFull, StorageFault, Unavailable
from tests.node.appends import append, events
from tests.node.members import Cluster, Link, streams_in, until, wall_us


async def test_a_peer_that_never_connected_is_not_reported_until_it_is_down() -> None:
    heard, cluster = LogCapture(), Cluster(3)
    cluster.log = structlog.wrap_logger(None, processors=[heard])
    cluster.found("n1")
    member = cluster.start("n1")
    try:
        await until(lambda: len(heard.entries) >= 2, "both peers to be down")
    finally:
        member.stop()
    assert [(entry["event"], entry["peer"]) for entry in heard.entries] == [
        ("peer is down", "n2"),
        ("peer is down", "n3"),
    ]


async def test_peers_catch_up_at_the_configured_rate() -> None:
    cluster = Cluster(1)
    storage = replace(cluster.settings.storage, catch_up_bytes_per_s=2 << 20)
    cluster.settings = replace(cluster.settings, storage=storage)
    async with cluster:
        assert cluster.members["n1"].core.config.catch_up_bytes_per_s == 2 << 20


async def test_a_silent_peer_is_redialled() -> None:
    async with Cluster(3) as cluster:
        assert cluster.renewed == []
        cluster.cut("n1", "n3")
        await until(lambda: {("n1", "n3"), ("n3", "n1")} <= set(cluster.renewed))
        assert {pair for pair in cluster.renewed if "n2" in pair} == set()


class BreakableLog:
    """A log that raises once `dead` is set, as structlog's does when its reader is gone."""

    dead = False

    def __getattr__(self, level: str) -> Any:
        def say(*_: object, **__: object) -> None:
            if self.dead:
                raise BrokenPipeError(32, "Broken pipe")

        return say


async def test_a_log_that_raises_loses_no_append(monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader with an append in flight is disconnected and deposed; the others advance past its index."""
    exits: list[int] = []
    monkeypatch.setattr(ending.os, "_exit", exits.append)
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    cluster, logs = Cluster(3), {f"n{i}": BreakableLog() for i in (1, 2, 3)}
    cluster.logs = logs
    async with cluster:
        old = cluster.leader(0)
        old_id = old.core.node_id
        others = [node for node in cluster.members if node != old_id]
        stream, other_stream = streams_in(0, 2)
        for other in others:
            cluster.cut(old_id, other)
        answers: list[Any] = []
        lost = events()
        old.submit(append((stream, lost)), timeout_ms=60_000, forwarded=False, reply=answers.append)
        await until(lambda: old.core.groups[0].log.last_index > old.replica.commit_index(0))
        logs[old_id].dead = True
        await until(lambda: [node for node in others if cluster.members[node].replica.is_leader(0)])
        new = next(node for node in others if cluster.members[node].replica.is_leader(0))
        for _ in range(3):
            assert isinstance(await cluster.ask(new, append((other_stream, events()))), AppendResult)
        cluster.cuts.clear()
        await until(lambda: bool(answers or exits), "an answer, or the end")
        for _ in range(20):  # a driver that was still running would receive this
            assert isinstance(await cluster.ask(new, append((other_stream, events()))), AppendResult)
        assert not any(isinstance(answer, AppendResult) for answer in answers)


@pytest.mark.pure
def test_a_fatal_error_ends_the_node_even_if_logging_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    exits: list[int] = []
    monkeypatch.setattr(ending.os, "_exit", exits.append)
    member = object.__new__(ServingNode)
    member._log = log = BreakableLog()  # type: ignore[assignment]
    log.dead = True
    member.sync_failed(OSError(5, "Input/output error"))
    member.sync_failed(DiskRanFull("no space left"))
    member.broken(AssertionError("two leaders"))
    member.broken(DiskRanFull("no space left"))
    member.broken(Corrupt("a block fails its checksum"))
    assert exits == [EXIT_SYNC_FAILED, EXIT_STORAGE, EXIT_BROKEN, EXIT_STORAGE, EXIT_DAMAGED]


@pytest.mark.pure
def test_a_database_server_restart_is_not_a_disk_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node with a failed disk is not restarted, so a server restart would stop every node permanently."""
    exits: list[int] = []
    monkeypatch.setattr(ending.os, "_exit", exits.append)
    member = object.__new__(ServingNode)
    member._log = structlog.wrap_logger(None, processors=[lambda *_: ""])
    failed = StorageFault("a sync failed, and whether it was committed is unknown")
    failed.__cause__ = gone = Unavailable("the server cannot be reached, or went away")
    member.sync_failed(failed)
    member.broken(failed)
    member.broken(gone)
    assert exits == [EXIT_UNAVAILABLE] * 3


async def test_disk_checks_continue_after_one_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    async with Cluster(1) as cluster:
        looks: list[int] = []

        def fails() -> None:
            looks.append(1)
            raise OSError(5, "Input/output error")

        monkeypatch.setattr(cluster.storages["n1"], "pressure", fails)
        await until(lambda: len(looks) >= 3, "further looks")


async def test_nothing_of_a_killed_member_arrives_after_its_end() -> None:
    """Tests the simulated network: a heartbeat after the refused connection would make the node seem up."""
    async with Cluster(3) as cluster:
        Link(cluster, "n1").send_beat("n2", Heartbeat(1_000_000, []))
        cluster.kill("n1")
        for _ in range(3):  # loop iterations in which it would have arrived
            await asyncio.sleep(0)
        assert cluster.members["n2"].core.detector.state("n1") == "down"


YEAR_US = 365 * 86_400 * 1_000_000


async def test_a_clock_that_jumps_ahead_gives_no_event_a_future_timestamp() -> None:
    """One such event would pin the timestamps of all later events in its partition."""
    heard, cluster = LogCapture(), Cluster(3)
    cluster.log = structlog.wrap_logger(
        None, processors=[heard], wrapper_class=structlog.make_filtering_bound_logger(0)
    )
    async with cluster:
        owner, stream = cluster.leader(0), streams_in(0, 1)[0]
        node = owner.core.node_id
        await until(lambda: len(owner.monitors.cluster_clock._peers) == 2, "beats of both peers")
        before = wall_us()
        cluster.ahead_us[node] = YEAR_US
        assert isinstance(await cluster.ask(node, append((stream, events()))), AppendResult)
        page = await cluster.ask(node, ReadStream(stream))
        assert before - 60_000_000 < page.slices[0].timestamp_us < wall_us() + 60_000_000
        await until(lambda: any("clock" in entry["event"] for entry in heard.entries), "a warning")
