"""Tests each sentence of "Copying a partition" in docs/guarantees.md on whole nodes.

tests/storage/rocksdb/test_copying.py has the kinds of damage, and the rollback to the previous release.
tests/node/test_slow_syncs.py has the leaderships on a slow disk.
"""

import asyncio
import pickle
import shutil
import signal
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from allsource.cli.members.api import ClusterApi
from allsource.cli.members.command import _cordon, _pause
from allsource.cluster.membership import space
from allsource.cluster.membership.copy_plan import ATTEMPTS_MAX
from allsource.cluster.protocol.requests import OfferRows, ReadRows, RowsPage
from allsource.cluster.shell.replica import Replica
from allsource.node.activity import stalls
from allsource.node.checkpoints import Checkpoints, ScavengeControl
from allsource.node.copying import sender
from allsource.node.copying.arrivals import Arrivals
from allsource.node.reconcile import controller
from allsource.storage.model.errors import Corrupt, InvalidRequest, NotFound, Rejected, StorageFault
from allsource.storage.model.events import NewEvent
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.copying import incoming
from allsource.storage.rocksdb.copying.receiving import received
from allsource.storage.rocksdb.copying.stream import Offer
from allsource.storage.rocksdb.pressure import free_bytes
from allsource.storage.rocksdb.storage import RocksStorage
from tests.node.copying.growing import (
    FIRST,
    PARTITIONS,
    STREAMS,
    Growing,
    Pages,
    data_of,
    response_to,
    until,
)
from tests.support.copying import rows_of
from tests.support.nodes import DEADLINE_S
from tests.support.rocksdb import flip

pytestmark = pytest.mark.process

COPYING, INCOMING = "allsource.node.copying", incoming.__name__
WORKER_CALL = "allsource.storage.concurrency.processes.Worker.call"


@pytest.fixture(autouse=True)
def _one_worker(monkeypatch):
    monkeypatch.setattr("allsource.node.replica.assembly.usable_cores", lambda: 1)


def copied(nodes):
    return sorted(line["partition"] for line in nodes.logged("copied a partition"))


def failing(*_):
    raise StorageFault("an injected fault")


async def test_a_replica_votes_after_its_copy_which_shows_progress_and_moves_no_leader(
    tmp_path, monkeypatch
):
    pages = Pages(monkeypatch)
    monkeypatch.setattr("allsource.node.activity.moves.WINDOW_S", 0)
    async with Growing(tmp_path) as nodes:
        terms = [nodes.member("n1").core.term_of(p) for p in range(PARTITIONS)]
        await nodes.start("n2")
        await until(lambda: pages.held)
        for node in ("n1", "n2"):
            await nodes.shows(node, lambda view: 0 < view["rebalance"]["progress"] < 1)
            moves = nodes.member(node).monitors.moves.progress().moves[:PARTITIONS]
            assert {(move.state, move.holders) for move in moves} == {("copying", ("n1",))}
            stored = len(STREAMS) * len(data_of(STREAMS[0]))
            await nodes.shows(node, lambda view, at=stored: 0.5 < view["rebalance"]["bytes_total"] / at < 2)
        assert set(nodes.member("n2").core.groups) == {PARTITIONS}
        assert terms == [nodes.member("n1").core.term_of(p) for p in range(PARTITIONS)]
        async with nodes.client("n2") as client:
            await client.append(STREAMS[0], NewEvent("AfterTheCheckpoint"))
        pages.release()
        await nodes.filled()
        assert copied(nodes) == [0, 1]
        assert len({request.checkpoint for request in pages.requests}) == 1
        monkeypatch.setattr(sender, "IDLE_S", 0)
        await until(lambda: not any(nodes.member("n1").tasks.copies.sender.folder.iterdir()))


async def test_a_senders_damage_does_not_spread(tmp_path):
    async with Growing(tmp_path) as nodes:
        intact = rows_of(nodes.storage("n1"), 0)[keys.IDS]
        nodes.storage("n1").database.families[keys.IDS].delete(min(intact))
        await nodes.start("n2")
        await nodes.votes()
        assert copied(nodes) == [1]
        assert rows_of(nodes.storage("n2"), 0)[keys.IDS].items() >= intact.items()


async def test_a_sender_reports_a_corrupt_block_at_once_and_repairs_it_after_the_moves(tmp_path):
    async with Growing(tmp_path, founders=2) as nodes:
        member, storage = nodes.member("n2"), nodes.storage("n2")
        await until(lambda: rows_of(storage, 0) == rows_of(nodes.storage("n1"), 0))
        member.tasks.scrub._bytes_per_s = 0
        storage.database.events.flush(wait=True)
        file = max((storage.path / "db").glob("*.blob"), key=lambda each: each.stat().st_size)
        flip(file, file.read_bytes().index(data_of(STREAMS[0])[1000:1032]))
        offer = await response_to(member, "n3", OfferRows(0, ""))
        read = ReadRows(0, Offer.decode(offer.offer).checkpoint, FIRST)
        assert type(await response_to(member, "n3", read)) is Rejected
        await nodes.shows("n2", lambda view: "corruption" in {each["kind"] for each in view["warnings"]})
        member.tasks.copies.sender.poll()
        assert not storage.is_suspect  # the quorum needs this replica
        await nodes.start("n3")
        await until(lambda: storage.is_suspect)
        member.tasks.scrub.wake()
        await until(lambda: nodes.logged("a partition is damaged"))


async def test_a_checkpoint_waits_for_one_receiver_although_another_has_finished(tmp_path, monkeypatch):
    async with Growing(tmp_path) as nodes:
        member = nodes.member("n1")
        offer = await response_to(member, "n3", OfferRows(0, ""))
        await nodes.start("n2")
        await nodes.filled()
        monkeypatch.setattr(sender, "IDLE_S", 0)
        member.tasks.copies.sender.poll()
        read = ReadRows(0, Offer.decode(offer.offer).checkpoint, FIRST)
        assert type(await response_to(member, "n3", read)) is RowsPage


async def test_a_corrupt_replica_is_copied_again(tmp_path):
    async with Growing(tmp_path, founders=2) as nodes:
        await nodes.start("n3")
        await nodes.filled()
        await until(nodes.member("n3").core.is_settled)
        nodes.member("n3").driver.quarantine(0, Corrupt("an injected fault"))
        await nodes.filled()
        assert copied(nodes) == [0, 0, 1]


async def test_a_replaced_node_is_not_ready_before_its_copies_end(tmp_path, monkeypatch):
    async with Growing(tmp_path, founders=2) as nodes:
        await nodes.start("n3")
        await nodes.shows("n1", lambda view: {node["membership"] for node in view["nodes"]} == {"member"})
        await nodes.stop("n3")
        shutil.rmtree(tmp_path / "n3")
        for node in nodes.running:
            await nodes.shows(node, lambda view: view["nodes"][2]["state"] == "down")
        async with ClusterApi(nodes.settings) as api:
            await api.change("replace", {"map_version": (await api.map()).version, "node": "n3"})
        pages = Pages(monkeypatch)
        await nodes.start("n3")
        await until(lambda: pages.held)
        assert (await nodes.http("n3", "/health/ready"))[0] == 503
        pages.release()
        await nodes.ready("n3")
        await nodes.filled()
        assert copied(nodes) == [0, 0, 1, 1]


async def test_a_scavenge_waits_for_a_copy_and_leaves_no_erased_data(tmp_path, monkeypatch):
    def holding(folder):
        files = [path for path in folder.rglob("*") if path.is_file()]
        return [path for path in files if data_of(STREAMS[0])[1000:1032] in path.read_bytes()]

    def control(node):
        member, storage = nodes.member(node), nodes.storage(node)
        return ScavengeControl(
            node, lambda: member, Checkpoints(storage, node, storage.path, lambda: member, 1)
        )

    pages = Pages(monkeypatch)
    monkeypatch.setattr(sender, "INTERRUPTED_RETIRED_S", DEADLINE_S)
    async with Growing(tmp_path) as nodes:
        await nodes.start("n2")
        await until(lambda: pages.held)
        async with nodes.client() as client:
            await client.erase_by_label([f"of:{STREAMS[0]}"])
        for node in nodes.running:
            await control(node).start()
        await until(lambda: nodes.logged("finished the requested scavenge"))
        reports = [nodes.member(node).tasks.scavenger.report for node in nodes.running]
        assert not any(report()["finished"] for report in reports)
        pinned = holding(nodes.member("n1").tasks.copies.sender.folder)
        assert pinned
        pages.release()
        await until(lambda: all(report()["finished"] for report in reports))
        await nodes.votes()
        assert [(await control(node).report())["problems"] for node in nodes.running] == [[], []]
        assert copied(nodes) == [0, 1]
        assert not any(path.exists() for path in pinned)
    assert holding(tmp_path) == []


async def run_until_killed(nodes, node_id, function, call):
    pipe = asyncio.subprocess.PIPE
    program = Path(__file__).with_name("dying.py")
    process = await asyncio.create_subprocess_exec(sys.executable, program, stdin=pipe, stdout=pipe)
    try:
        async with asyncio.timeout(DEADLINE_S):
            workers, _ = await process.communicate(pickle.dumps((nodes.settings, node_id, function, call)))
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == -signal.SIGKILL
    await until(lambda: not any(Path(f"/proc/{int(pid)}/fd/0").exists() for pid in workers.split()))


@pytest.mark.parametrize(
    ("function", "call", "has_a_log"),
    [
        (f"{COPYING}.download.Downloader.offer", 1, False),
        (WORKER_CALL, 3, False),
        (WORKER_CALL, 5, True),
        (f"{INCOMING}.Installation.step", 1, True),
        (f"{INCOMING}.link_tables", 2, True),
        (f"{INCOMING}.discard", 1, True),
    ],
    ids=["marked", "receiving", "received", "verified", "installing", "installed"],
)
async def test_a_killed_receiver_continues(tmp_path, monkeypatch, function, call, has_a_log):
    pages = Pages(monkeypatch)
    pages.release()
    async with Growing(tmp_path) as nodes:
        await run_until_killed(nodes, "n2", function, call)
        await nodes.start("n2")
        await nodes.filled()
        assert not nodes.logged("a copy failed")
        assert {request.partition for request in pages.requests} == {0, 1}
        assert len({request.checkpoint for request in pages.requests}) == 1
        if has_a_log:
            assert sum((each.partition, each.cursor) == (0, FIRST) for each in pages.requests) == 1


@pytest.mark.parametrize(
    ("function", "call"),
    [
        (WORKER_CALL, 2),
        (f"{COPYING}.sender.RowsOffer", 1),
        (f"{COPYING}.sender.RowsPage", 2),
        (f"{COPYING}.sender.RowsOffer", 2),
    ],
    ids=["checkpointed", "offering", "sending", "between partitions"],
)
async def test_a_killed_sender_repeats_at_most_one_partition(tmp_path, function, call):
    async with Growing(tmp_path) as nodes:
        await nodes.stop("n1")
        await nodes.start("n2")
        await run_until_killed(nodes, "n1", function, call)
        left = nodes.files_of_copies("n1")
        await nodes.start("n1")
        await nodes.filled()
        assert copied(nodes) == [0, 1]
        assert len(nodes.logged("copying a partition")) <= PARTITIONS + 1
        assert {path.exists() for path in left} == {False}


@pytest.mark.parametrize(
    ("name", "value", "failures"),
    [
        ("sys.executable", "/bin/false", 1),
        (f"{COPYING}.download.Downloader.offer", lambda *_: Path("/absent").stat(), ATTEMPTS_MAX),
        (f"{COPYING}.sender.RocksStorage.prepare_snapshot", failing, 1),
        (f"{COPYING}.sender.free_bytes", lambda path: 0, 1),
        (f"{COPYING}.sender.RowsPage", lambda *_: RowsPage((), FIRST), 1),
        (f"{INCOMING}.flush_drive_cache", failing, 1),
    ],
    ids=["no worker", "no response", "no checkpoint", "full sender", "endless pages", "no installation"],
)
async def test_raft_fills_a_replica_whose_copy_fails(tmp_path, monkeypatch, name, value, failures):
    async with Growing(tmp_path) as nodes:
        monkeypatch.setattr(name, value)
        await nodes.start("n2")
        await nodes.filled()
        assert copied(nodes) == []
        assert len(nodes.logged("a copy failed")) == failures * PARTITIONS


@pytest.mark.parametrize("is_small", [True, False], ids=["small", "peer without tables"])
async def test_raft_fills_a_replica_without_an_attempt(tmp_path, monkeypatch, is_small):
    if not is_small:
        monkeypatch.setattr("allsource.node.replica.assembly._build_copies", lambda *_: None)
    async with Growing(tmp_path, copy_bytes_min=is_small * (16 << 20)) as nodes:
        monkeypatch.undo()
        await nodes.start("n2")
        await nodes.filled()
        assert nodes.logged("copying a partition") == nodes.files_of_copies("n1") == []


@pytest.mark.parametrize(("founders", "as_tables"), [(1, []), (2, [0, 1])], ids=["needed", "not needed"])
async def test_raft_fills_a_slow_receiver_that_a_quorum_needs(tmp_path, monkeypatch, founders, as_tables):
    def hide_second_founder(replica, beats):
        if replica.core.node_id == "n2" != nodes.new and len(polls) < 3:
            replica.sample = ()
        send(replica, beats)

    def count(arrivals):
        beat = arrivals._core.newest_beats.get("n1")
        if arrivals._core.node_id == nodes.new and beat and beat.sample:
            polls.append(arrivals)
        poll(arrivals)

    send, poll, polls = Replica._stamp_and_send, Arrivals.poll, []
    async with Growing(tmp_path, founders) as nodes:
        monkeypatch.setattr(Arrivals, "poll", count)
        monkeypatch.setattr("allsource.storage.pause_gate.median", lambda _: DEADLINE_S)
        monkeypatch.setattr(Replica, "_stamp_and_send", hide_second_founder)
        await nodes.start(nodes.new)
        await nodes.filled()
        assert copied(nodes) == as_tables
        assert len(nodes.logged("copying a partition")) == len(as_tables)


@pytest.mark.parametrize("as_tables", [True, False], ids=["tables", "Raft"])
async def test_a_copy_waits_for_disk_space_and_the_status_says_so(tmp_path, monkeypatch, capsys, as_tables):
    def disk_space(storage):
        """Something else takes the space when a copy has begun."""
        has_begun = not as_tables or nodes.logged("copying a partition")
        return (free if has_begun and storage.identity.node_id == "n2" else 1 << 40), 0

    def blocked(view):
        return {move["blocked_by"] for move in view["rebalance"]["moves"] if move["state"] == "blocked"}

    def only_the_copies_lag():
        """The measurements below all see the same heartbeats, in which the map must not lag."""
        core, lines = nodes.member("n1").core, recorder._lag.newest().values()
        map_commits = {line.commit for own in lines for line in own if line.partition == PARTITIONS}
        return len(map_commits) == 1 and all(core.copy_waits("n2", p) for p in range(PARTITIONS))

    async with Growing(tmp_path, copy_bytes_min=0 if as_tables else 1 << 30) as nodes:
        free = 2 * nodes.storage("n1").reserve_bytes
        for module in (space.__name__, f"{COPYING}.arrivals"):
            monkeypatch.setattr(f"{module}.SMALL_BYTES", 1000)
        monkeypatch.setattr(RocksStorage, "disk_space", disk_space)
        await nodes.start("n2")
        for node in ("n1", "n2"):
            await nodes.shows(
                node, lambda view: f"n2 lacks disk space: it has {free >> 20}" in str(blocked(view))
            )
            await nodes.shows(
                node, lambda view: "disk_space" in [each["kind"] for each in view["warnings"]]
            )
        async with nodes.client("n2") as client:
            await client.append(STREAMS[0], NewEvent("WhileTheCopyWaits"))
        assert not any(map(nodes.member("n2").core.votes, range(PARTITIONS)))
        await until(lambda: nodes.logged("copies wait for disk space"))
        await _cordon(nodes.settings, "cordon", "n2", waits=True)
        assert "n2 lacks disk space" in capsys.readouterr().err
        await _cordon(nodes.settings, "uncordon", "n2", waits=True)
        if not as_tables:
            recorder = nodes.member("n1").monitors.activity
            await until(lambda: len(nodes.member("n2").core.copy_space.shortage().partitions) == PARTITIONS)
            await until(only_the_copies_lag)
            for _ in range(2 + stalls.INTERVALS_MIN):
                recorder._measure_backlogs(0)
            assert recorder.stalls.warnings() == []
        free *= 2
        await nodes.filled()
        assert (copied(nodes), nodes.logged("a copy failed")) == ([0, 1] if as_tables else [], [])
        await nodes.shows("n1", lambda view: "disk_space" not in str(view["warnings"]))


@pytest.mark.parametrize("overlaps", [True, False], ids=["between partitions", "empty store"])
async def test_tables_need_space_only_for_a_compaction_that_they_cause(tmp_path, monkeypatch, overlaps):
    def disk_space(storage):
        has_tables = storage.identity.node_id == "n2" and any(
            received(incoming.folder_of(storage.path, p)) for p in range(PARTITIONS)
        )
        return (free if has_tables else 1 << 40), 0

    async with Growing(tmp_path) as nodes:
        size = len(STREAMS) * len(data_of(STREAMS[0])) // PARTITIONS
        free = 2 * nodes.storage("n1").reserve_bytes + size // 2
        monkeypatch.setattr(RocksStorage, "disk_space", disk_space)
        if overlaps:
            monkeypatch.setattr(incoming.Installation, "overlaps", lambda _: True)
        await nodes.start("n2")
        if not overlaps:
            await nodes.filled()
            assert copied(nodes) == [0, 1]
            return
        await until(lambda: nodes.member("n2"))
        await until(lambda: nodes.member("n2").core.copy_waits("n2", 0) or copied(nodes))
        assert copied(nodes) == []
        free *= 2
        await nodes.filled()
        assert copied(nodes) == [0, 1]


async def test_short_disks_get_small_replicas_by_raft_and_keep_no_checkpoint(tmp_path, monkeypatch):
    async with Growing(tmp_path) as nodes:
        limits = replace(nodes.settings.limits, disk_free_bytes_min=free_bytes(tmp_path) * 2 // 3)
        nodes.settings = replace(nodes.settings, limits=limits)
        await nodes.start("n2")
        await nodes.filled()
        assert copied(nodes) == []
        await response_to(nodes.member("n1"), "n2", OfferRows(0, ""))
        assert nodes.files_of_copies("n1")
        monkeypatch.setattr(sender, "free_bytes", lambda path: 0)
        await until(lambda: not any(nodes.member("n1").tasks.copies.sender.folder.iterdir()))


async def test_a_machine_that_is_not_roomy_keeps_a_checkpoint_only_during_a_copy(tmp_path, monkeypatch):
    pages = Pages(monkeypatch)
    monkeypatch.setattr(sender, "IDLE_S", float("inf"))
    async with Growing(tmp_path) as nodes:
        await nodes.start("n2")
        await until(lambda: pages.held)
        free = 2 * nodes.storage("n1").reserve_bytes + len(STREAMS) * len(data_of(STREAMS[0])) // 6
        folder, measure = nodes.member("n1").tasks.copies.sender.folder, RocksStorage.disk_space
        monkeypatch.setattr(
            RocksStorage,
            "disk_space",
            lambda storage: (free, 0) if storage.path.absolute() == folder.parent else measure(storage),
        )
        await nodes.shows("n1", lambda view: view["space"]["machines"][0]["level"] != "roomy")
        pages.release()
        await nodes.filled()
        assert copied(nodes) == [0, 1]
        assert nodes.logged("a copy failed") == []
        await until(lambda: not any(folder.iterdir()))


async def test_a_cancelled_move_ends_its_copies(tmp_path, monkeypatch):
    pages = Pages(monkeypatch)
    async with Growing(tmp_path) as nodes:
        await nodes.start("n2")
        await until(lambda: pages.held)
        async with ClusterApi(nodes.settings) as api:
            await api.change("cancel", {"map_version": (await api.map()).version})
        await until(lambda: not nodes.member("n2").core.copies)
        assert copied(nodes) == nodes.files_of_copies("n2") == []


async def test_only_peers_get_rows_at_the_maps_rate_and_bad_requests_fail_alone(tmp_path):
    async def ask(request):
        response = asyncio.get_running_loop().create_future()
        nodes.running["n2"].parts.links.request("n1", request, 60_000, response.set_result)
        return await response

    async with Growing(tmp_path, founders=2) as nodes:
        offer = await ask(OfferRows(0, ""))
        read = ReadRows(0, Offer.decode(offer.offer).checkpoint, FIRST)
        refusals = []
        for request in (OfferRows(0, ""), read):
            nodes.member("n1").submit(request, timeout_ms=1000, forwarded=False, reply=refusals.append)
        assert list(map(type, refusals)) == [InvalidRequest] * 2
        assert type(await ask(OfferRows(99, ""))) is Rejected
        assert type(await ask(read._replace(cursor=b"?"))) is Rejected
        assert type(await ask(read._replace(checkpoint="../db"))) is NotFound
        assert not nodes.member("n1").placement.damage.corruptions.total
        await nodes.member("n1").placement.controller.change(
            lambda now: replace(now, version=now.version + 1, catch_up_bytes_per_s=1 << 20)
        )
        first, began = await ask(read), asyncio.get_running_loop().time()
        assert await asyncio.gather(*map(ask, [read] * 4)) == [first] * 4
        assert asyncio.get_running_loop().time() - began >= 3 * sum(map(len, first.batches)) / (1 << 20)


async def test_a_downloaded_copy_shows_its_progress_and_bytes_after_a_restart(tmp_path, monkeypatch):
    def downloaded():
        return [received(incoming.folder_of(nodes.storage("n2").path, p)) for p in range(PARTITIONS)]

    async with Growing(tmp_path) as nodes:
        with monkeypatch.context() as patch:
            patch.setattr(incoming.Installation, "step", lambda _: False)
            await nodes.start("n2")
            await until(lambda: all(downloaded()))
            sizes = {p: progress.size for p, progress in enumerate(downloaded())}
            await nodes.stop("n2")
            await nodes.start("n2")
            await until(lambda: nodes.member("n2"))
            assert nodes.member("n2").tasks.copies.arrivals.received_bytes() == sizes
            inventory = nodes.member("n1").placement.inventory
            await until(lambda: {p: inventory().bytes_at(p, "n2") for p in sizes} == sizes)
            await nodes.shows("n2", lambda view: 0.8 < view["rebalance"]["progress"] < 1)
        await nodes.filled()
        assert nodes.member("n2").tasks.copies.arrivals.received_bytes() == {}


async def test_a_copy_that_release_0_11_began_continues_from_its_sender(tmp_path, monkeypatch):
    pages = Pages(monkeypatch)
    async with Growing(tmp_path) as nodes:
        await nodes.start("n2")
        await until(lambda: pages.held)
        first = pages.requests[0]
        nodes.storage("n2").put_meta({f"copied-from/{first.partition}": f"n1 {first.checkpoint}".encode()})
        await nodes.stop("n2")
        pages.release()
        await nodes.start("n2")
        await nodes.filled()
        assert (copied(nodes), nodes.logged("a copy failed")) == ([0, 1], [])
        assert {request.checkpoint for request in pages.requests} == {first.checkpoint}


async def heartbeats_pass(member, peer, count=10):
    first = member.core.newest_beats[peer].sequence
    await until(lambda: member.core.newest_beats[peer].sequence >= first + count)


async def test_a_paused_download_frees_its_worker_and_continues_without_a_failure(tmp_path, monkeypatch):
    pages = Pages(monkeypatch)
    async with Growing(tmp_path) as nodes:
        await nodes.start("n2")
        await until(lambda: pages.held)
        await _pause(nodes.settings, "pause")
        await until(lambda: not nodes.member("n2").tasks.copies.arrivals._downloader.workers._all)
        requests = len(pages.requests)
        pages.release()
        await nodes.stop("n2")
        await nodes.start("n2")
        await nodes.ready("n2")
        await heartbeats_pass(nodes.member("n2"), "n1")
        assert (len(pages.requests), set(nodes.member("n2").core.groups)) == (requests, {PARTITIONS})
        await _pause(nodes.settings, "resume")
        await nodes.filled()
        assert (copied(nodes), nodes.logged("a copy failed")) == ([0, 1], [])
        assert len({request.checkpoint for request in pages.requests}) == 1


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["resumed", "cancelled"])
async def test_paused_tables_are_kept_unless_the_map_drops_them(tmp_path, monkeypatch, is_cancelled):
    async with Growing(tmp_path) as nodes:
        with monkeypatch.context() as patch:
            patch.setattr(incoming.Installation, "step", lambda _: False)
            await nodes.start("n2")
            folders = [incoming.folder_of(nodes.storage("n2").path, p) for p in range(PARTITIONS)]
            await until(lambda: all(map(received, folders)))
            await _pause(nodes.settings, "pause")
            await nodes.shows("n2", lambda view: view["paused"])
            await heartbeats_pass(nodes.member("n2"), "n1", 3)
        await heartbeats_pass(nodes.member("n2"), "n1")
        assert (copied(nodes), all(map(received, folders))) == ([], True)
        if is_cancelled:
            async with ClusterApi(nodes.settings) as api:
                await api.change("cancel", {"map_version": (await api.map()).version})
            await until(lambda: not any(folder.exists() for folder in folders))
            await heartbeats_pass(nodes.member("n2"), "n1", 30)
            assert (copied(nodes), len(nodes.member("n1").placement.reconciler.map.members)) == ([], 2)
        else:
            await _pause(nodes.settings, "resume")
            await nodes.filled()
            assert len(nodes.logged("copying a partition")) == len(copied(nodes)) == PARTITIONS


async def test_a_pause_delays_the_renewal_of_a_corrupt_replica(tmp_path, monkeypatch):
    monkeypatch.setattr(controller, "STEP_EVERY_S", 0)
    async with Growing(tmp_path, founders=2) as nodes:
        await nodes.start("n3")
        await nodes.shows("n1", lambda view: {node["membership"] for node in view["nodes"]} == {"member"})
        await _pause(nodes.settings, "pause")
        await nodes.shows("n3", lambda view: view["paused"])
        member = nodes.member("n3")
        member.driver.quarantine(0, Corrupt("an injected fault"))
        async with ClusterApi(nodes.settings) as api:
            paused = await api.map()
            await heartbeats_pass(member, "n1")
            assert await api.map() == paused
        await _pause(nodes.settings, "resume")
        await nodes.filled()
        assert copied(nodes) == [0, 0, 1]
