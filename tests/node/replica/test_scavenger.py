"""The scavenger, in nodes with simulated links: when it runs, how far, and what it reports."""

import asyncio
import time
from uuid import uuid4

import pytest
import structlog
from msgspec.structs import replace
from structlog.testing import LogCapture

from allsource.cluster.protocol.requests import ReadMark, ReadStream
from allsource.config.schema import ScavengeSettings
from allsource.node.backups import Backups
from allsource.node.replica import scavenger
from allsource.node.replica.last_backup import stored_backup_us
from allsource.storage.interface import Refusal
from allsource.storage.model.appends.append import (
    AppendRequest,
    append_part,
    deletion_request,
    policy_request,
)
from allsource.storage.model.appends.priority import Priority
from allsource.storage.model.cleanup import scavenge as model
from allsource.storage.model.deletion import deletions
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.entry import GAP, Mark
from allsource.storage.model.errors import AllsourceError, Corrupt, DiskFull, Overloaded
from allsource.storage.model.events import NewEvent
from allsource.storage.model.log import HardState, PartitionWrite
from tests.node.members import Cluster, streams_in, until

PARTITIONS = 2
HOUR_US = 3_600_000_000
STREAM, OTHER = streams_in(0, 2, PARTITIONS)
SECRET = b'"a secret"'


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr(scavenger, "ROUND_S", 0.01)
    monkeypatch.setattr(scavenger, "AFTER_FAILURE_S", 0.01)


def nodes(count, **settings):
    return Cluster(count, partitions=PARTITIONS, scavenge=ScavengeSettings(**settings))


async def write(cluster, request):
    answer = await cluster.ask("n1", request, timeout_ms=60_000)
    assert not isinstance(answer, AllsourceError), answer
    return answer


async def append(cluster, count=1, stream=STREAM, data=SECRET):
    for _ in range(count):
        await write(cluster, AppendRequest((append_part(stream, [NewEvent("T", data)], "any"),)))


async def delete(cluster):
    await write(cluster, deletion_request(deletions.deletion(STREAM), uuid4().bytes, PARTITIONS))


async def move(cluster, *positions):
    for position in positions:
        await write(cluster, AppendRequest((), marks=(Mark("m", position, 0),), partition=0))


def log_of(cluster, node="n1"):
    return cluster.storages[node].entries(0, 1, 1 << 40, 1 << 30)


def secrets(cluster, node="n1"):
    return sum(entry.record.count(SECRET) for entry in log_of(cluster, node))


def moves(cluster):
    marks = [mark for entry in log_of(cluster) for one in entry.appends for mark in one.marks]
    return [mark.position for mark in marks if mark.name == "m"]


async def requested(cluster, node="n1"):
    """Run a requested scavenge, and return its problems."""
    service = cluster.members[node].tasks.scavenger
    await service.request()
    await until(lambda: service.report()["finished"] == service.report()["requested"])
    return service.report()["problems"]


async def rounds(cluster, monkeypatch):
    """Wait until a whole background round has run."""
    service, begun = cluster.members["n1"].tasks.scavenger, []
    wake = service._wake
    monkeypatch.setattr(service, "_wake", lambda: (begun.append(1), wake()))
    await until(lambda: len(begun) > 2)


async def test_every_replica_removes_deleted_data_without_being_asked():
    async with nodes(3, deduplication_window_ms=0) as cluster:
        await append(cluster, 5)
        await append(cluster, stream=OTHER, data=b"1")
        await until(lambda: all(secrets(cluster, node) == 5 for node in cluster.members))
        await delete(cluster)
        for node, member in cluster.members.items():
            await until(
                lambda m=member: m.tasks.scavenger.metrics()["scavenge_last_purge_timestamp_seconds"]
            )
            await until(lambda node=node: GAP in {entry.kind for entry in log_of(cluster, node)})
            assert secrets(cluster, node) == 0
            assert list(cluster.storages[node].verify(0)) == []
        assert (await write(cluster, ReadStream(OTHER))).current_version == 1


async def report_backup(cluster, age_s=0, node="n1"):
    def wall_us():
        return time.time_ns() // 1000 + cluster.ahead_us.get(node, 0)

    await Backups(cluster.storages[node], lambda: cluster.members.get(node), wall_us).completed(age_s)


@pytest.mark.parametrize("end", ["backup", "time", "request", "filling disk", "full disk"])
async def test_a_truncation_waits_for_the_next_backup(monkeypatch, end):
    async with nodes(1) as cluster:
        storage, logged = cluster.storages["n1"], LogCapture()
        cluster.logs["n1"] = structlog.wrap_logger(None, [logged], structlog.make_filtering_bound_logger(0))
        cluster.kill("n1")
        cluster.start("n1")
        await report_backup(cluster, age_s=60)
        await append(cluster, 2)
        await append(cluster, stream=OTHER)
        for command in (deletions.truncation(STREAM, 3), deletions.erasure(OTHER)):
            await write(cluster, deletion_request(command, uuid4().bytes, PARTITIONS))
        await until(lambda: secrets(cluster) < 3)  # the erasure does not wait
        cluster.ahead_us["n1"] = 25 * HOUR_US
        await rounds(cluster, monkeypatch)
        assert secrets(cluster) == 2
        assert (await write(cluster, ReadStream(STREAM))).events() == []
        if end == "backup":
            await report_backup(cluster)
        elif end == "time":
            cluster.ahead_us["n1"] = 26 * HOUR_US
        elif end == "request":
            assert await requested(cluster) == []
        elif end == "filling disk":
            sizes = {"disk_free_bytes": 20 << 30, 'rocksdb_sst_bytes{family="events"}': 100 << 30}
            monkeypatch.setattr(storage, "properties", lambda: sizes)
        else:
            monkeypatch.setattr(storage, "pressure", lambda: Refusal(DiskFull, "full", Priority.EVENTS))
        await until(lambda: secrets(cluster) == 0)
        assert sum("no longer wait" in line["event"] for line in logged.entries) == end.endswith("disk")


async def test_a_replica_that_returns_does_not_inherit_what_its_predecessor_examined(monkeypatch):
    async with nodes(1) as cluster:
        await report_backup(cluster, age_s=60)
        await append(cluster, 2)
        await append(cluster, stream=OTHER)
        for command in (deletions.truncation(STREAM, 3), deletions.erasure(OTHER)):
            await write(cluster, deletion_request(command, uuid4().bytes, PARTITIONS))
        given = []

        def recording(storage, partition, *arguments, examined, **options):
            given.extend([examined] * (partition == 0))
            return model.Scavenge(storage, partition, *arguments, examined=examined, **options)

        monkeypatch.setattr(scavenger, "Scavenge", recording)
        await until(lambda: any(given))
        given.clear()
        cluster.members["n1"].core.groups[0].replica_generation += 1
        await until(lambda: 0 in given)


async def test_only_the_truncations_of_retention_do_not_wait(monkeypatch):
    async with nodes(1) as cluster:
        await report_backup(cluster, age_s=60)
        for stream in (STREAM, OTHER) * 3:
            await append(cluster, stream=stream)
        await write(cluster, deletion_request(deletions.truncation(STREAM, 4), uuid4().bytes, PARTITIONS))
        await write(cluster, policy_request((RetentionPolicy("", max_count=1),), uuid4().bytes, 0))
        await cluster.members["n1"].tasks.retention.apply_now()
        await until(lambda: secrets(cluster) < 5)
        await rounds(cluster, monkeypatch)
        assert secrets(cluster) == 3 + 1


async def hear_each_other(cluster):
    members = cluster.members.values()
    await until(lambda: all(len(each.core.newest_beats) == len(members) - 1 for each in members))


@pytest.mark.parametrize("state", ["running", "alone", "starting"])
async def test_a_clock_that_was_ahead_during_a_backup_ends_no_wait(monkeypatch, state):
    async with nodes(3) as cluster:
        await hear_each_other(cluster)
        await report_backup(cluster, age_s=7200)
        await append(cluster, 2)
        await until(lambda: all(map(stored_backup_us, cluster.storages.values())))
        deleted_us = time.time_ns() // 1000
        await delete(cluster)
        await until(lambda: all(each.has_deletions for each in cluster.storages.values()))
        if state != "running":
            for node in ("n1", "n2", "n3"):
                cluster.kill(node)
        cluster.ahead_us["n3"] = HOUR_US
        if state == "alone":
            cluster.start("n3")
        await report_backup(cluster, age_s=3600, node="n3")
        cluster.ahead_us["n3"] = 0
        for node in sorted({"n1", "n2", "n3"} - cluster.members.keys()):
            cluster.start(node)
        await cluster.settled()
        await until(lambda: len(set(map(stored_backup_us, cluster.storages.values()))) == 1)
        await rounds(cluster, monkeypatch)
        assert stored_backup_us(cluster.storages["n1"]) < deleted_us
        assert [secrets(cluster, node) for node in ("n1", "n2", "n3")] == [2, 2, 2]


async def test_a_node_that_missed_the_backup_learns_of_it(monkeypatch):
    async with nodes(3) as cluster:
        await hear_each_other(cluster)
        cluster.kill("n3")
        await report_backup(cluster, age_s=60)
        await until(lambda: stored_backup_us(cluster.storages["n2"]))
        cluster.kill("n1")
        cluster.start("n3")
        await cluster.settled()
        cluster.start("n1")
        await cluster.settled()
        await append(cluster, 2)
        await delete(cluster)
        await until(lambda: cluster.members["n3"].tasks.scavenger.metrics()["scavenge_pending_deletions"])
        await rounds(cluster, monkeypatch)
        assert [secrets(cluster, node) for node in ("n1", "n2", "n3")] == [2, 2, 2]
        await report_backup(cluster)
        await until(lambda: not any(secrets(cluster, node) for node in cluster.members))


async def test_the_wait_for_a_backup_can_be_turned_off():
    async with nodes(1, backup_wait_ms=0) as cluster:
        await report_backup(cluster, age_s=60)
        await append(cluster)
        await delete(cluster)
        await until(lambda: secrets(cluster) == 0)


async def test_moves_are_pruned_only_after_a_request_and_recent_ones_only_by_one(monkeypatch):
    async with nodes(1) as cluster:
        await move(cluster, 1, 2, 3)
        cluster.ahead_us["n1"] = 2 * scavenger.MOVES_KEPT_S * 1_000_000
        await rounds(cluster, monkeypatch)
        assert moves(cluster) == [1, 2, 3]
        assert not cluster.storages["n1"].has_deletions
        assert await requested(cluster) == []
        assert moves(cluster) == [3]
        await move(cluster, 4, 5)
        cluster.ahead_us["n1"] *= 2
        await move(cluster, 6)
        await until(lambda: moves(cluster) == [5, 6])  # a restore can still rewind to 5
        await rounds(cluster, monkeypatch)
        assert moves(cluster) == [5, 6]
        assert (await write(cluster, ReadMark(0, "m"))).position == 6


async def test_a_request_prunes_a_long_log_in_several_rounds(monkeypatch):
    monkeypatch.setattr(scavenger, "_PRUNED_PER_ROUND", 3)
    monkeypatch.setattr(model, "STEP_BYTES", 4)
    async with nodes(1) as cluster:
        await move(cluster, *range(1, 12))
        assert await requested(cluster) == []
        assert moves(cluster) == [11]


async def test_nothing_above_the_stored_commit_index_is_rewritten(monkeypatch):
    async with nodes(1) as cluster:
        await append(cluster)
        storage = cluster.storages["n1"]
        store, last = storage.write, storage.load(0).last_index

        def lagging(write):
            hard = write.hard and HardState(write.hard.term, write.hard.vote, min(write.hard.commit, last))
            return PartitionWrite(write.partition, hard, write.truncate_from, write.entries)

        monkeypatch.setattr(storage, "write", lambda writes: store(list(map(lagging, writes))))
        monkeypatch.setattr(scavenger, "STALL_S", 0.05)
        await delete(cluster)
        assert len(await requested(cluster)) == 1
        assert secrets(cluster) == 1
        assert cluster.members["n1"].tasks.scavenger.report()["pending_deletions"] == 1


async def test_no_rewrite_rests_on_a_record_after_the_cut_of_a_checkpoint(monkeypatch):
    async with nodes(1) as cluster:
        member = cluster.members["n1"]
        await append(cluster)
        member.tasks.scavenger.cuts.expect_cut()
        cut = [member.replica.commit_index(partition) for partition in range(PARTITIONS)]
        await delete(cluster)
        await rounds(cluster, monkeypatch)
        with member.tasks.scavenger.cuts.checkpointing(cut):
            await rounds(cluster, monkeypatch)
            assert secrets(cluster) == 1
        await until(lambda: not secrets(cluster))
        with pytest.raises(Overloaded), member.tasks.scavenger.cuts.checkpointing(cut):
            pass


async def test_a_cut_without_a_checkpoint_delays_a_request_only_briefly(monkeypatch):
    monkeypatch.setattr(scavenger, "REQUESTED_LIMIT_US", 50_000)
    async with nodes(1) as cluster:
        await append(cluster)
        cluster.members["n1"].tasks.scavenger.cuts.expect_cut()
        await delete(cluster)
        assert await requested(cluster) == []
        assert not secrets(cluster)


async def test_a_replica_that_cannot_reach_a_leader_does_not_report_success(monkeypatch):
    monkeypatch.setattr("allsource.node.requests.internal.TIMEOUT_MS", 200)
    async with nodes(3) as cluster:
        await append(cluster)
        await until(lambda: secrets(cluster, "n3"))
        cluster.cut("n3", "n1")
        cluster.cut("n3", "n2")
        await delete(cluster)
        assert any(one.startswith("partition 0") for one in await requested(cluster, "n3"))
        assert secrets(cluster, "n3")


async def test_a_run_is_abandoned_when_its_partition_is_quarantined(monkeypatch):
    monkeypatch.setattr(model, "STEP_BYTES", 4)
    monkeypatch.setattr(scavenger, "STALL_S", 0.05)
    monkeypatch.setattr("allsource.node.requests.internal.TIMEOUT_MS", 200)
    async with nodes(1) as cluster:
        await append(cluster, 5)
        storage, member = cluster.storages["n1"], cluster.members["n1"]
        rewrite = storage.rewrite

        def once(partition, entries, meta):
            rewrite(partition, entries, meta)
            if entries:
                member.driver.quarantine(0, Corrupt("a bad block"))

        monkeypatch.setattr(storage, "rewrite", once)
        await delete(cluster)
        await until(lambda: secrets(cluster) < 5)
        assert await requested(cluster)
        assert secrets(cluster) == 4


async def test_a_failed_purge_is_reported_and_repeated(monkeypatch):
    async with nodes(1) as cluster:
        service = cluster.members["n1"].tasks.scavenger

        def full(*, complete):
            raise DiskFull("no room")

        with monkeypatch.context() as patch:
            patch.setattr(cluster.storages["n1"], "purge", full)
            await append(cluster)
            await delete(cluster)
            assert await requested(cluster) == ["no room"]
            assert service.may_hold_deleted(before := service.purged())
        await until(lambda: service.report()["purged_at"])
        assert service.metrics()["scavenge_failures"]
        assert service.may_hold_deleted(before)
        assert not service.may_hold_deleted(service.purged())


async def test_a_copy_is_judged_by_the_deletions_of_all_partitions_and_by_no_clock():
    async with Cluster(2, partitions=PARTITIONS, replication_factor=1) as cluster:
        services = {node: member.tasks.scavenger for node, member in cluster.members.items()}
        await append(cluster)
        before = {node: service.purged() for node, service in services.items()}
        for node, service in services.items():
            assert await requested(cluster, node) == []
            assert not service.may_hold_deleted(before[node])
        cluster.ahead_us.update(dict.fromkeys(services, -3_600_000_000))
        await delete(cluster)
        for node, service in services.items():
            assert await requested(cluster, node) == []
            assert service.may_hold_deleted(before[node])
            assert not service.may_hold_deleted(service.purged())
            assert service.may_hold_deleted(replace(service.purged(), replica_id="another directory"))


async def test_a_newer_map_voids_what_a_purge_showed_about_partitions_of_other_nodes():
    async with Cluster(2, partitions=PARTITIONS, replication_factor=1) as cluster:
        member = cluster.members["n1"]
        assert await requested(cluster) == []
        assert member.tasks.scavenger.purged().absent
        await member.placement.controller.change(
            lambda now: now.with_rows(list(map(now.nodes_of, range(3))))
        )
        assert not member.tasks.scavenger.purged().absent


async def test_the_deletion_records_of_a_replica_out_of_service_prove_nothing(monkeypatch):
    """After a forced recovery, the cluster may have other records with the same versions."""
    async with nodes(3) as cluster:
        await append(cluster)
        await delete(cluster)
        assert await requested(cluster, "n3") == []
        monkeypatch.setattr(scavenger, "STALL_S", 0.05)
        monkeypatch.setattr(cluster.members["n3"].placement.controller.eraser, "poll", lambda: None)
        cluster.members["n3"].driver.quarantine(0, Corrupt("a bad block"))
        assert len(await requested(cluster, "n3")) == 1


async def test_rewriting_pauses_for_the_rest_of_its_share(monkeypatch):
    async with nodes(1, loop_percent=20) as cluster:
        service, now, pauses = cluster.members["n1"].tasks.scavenger, [10**7], []
        service.stop()

        async def sleep(seconds):
            pauses.append(seconds)

        with monkeypatch.context() as patch:
            patch.setattr(service, "_steady_us", lambda: now[0])
            patch.setattr(asyncio, "sleep", sleep)
            for idle_us in (0, 2_000_000):
                service._slice_began_us = now[0] + idle_us
                now[0] += idle_us + 4000
                await service._pause()
        assert pauses == pytest.approx([0.016, 0.004])


async def test_slices_grow_when_a_busy_loop_prolongs_the_pauses(monkeypatch):
    async with nodes(1, loop_percent=50) as cluster:
        service, now = cluster.members["n1"].tasks.scavenger, [10**7]
        service.stop()

        async def sleep(seconds):
            now[0] += round(seconds * 1e6) + 8000

        with monkeypatch.context() as patch:
            patch.setattr(service, "_steady_us", lambda: now[0])
            patch.setattr(asyncio, "sleep", sleep)
            service._slice_began_us = now[0] - scavenger.SLICE_US
            await service._pause()
        assert service._slice_us == scavenger.SLICE_US + 8000


@pytest.mark.parametrize(("needed", "lags"), [(0.05, False), (0.3, True)])
def test_rounds_do_not_keep_growing_when_work_needs_more_than_the_share(needed, lags):
    percent, window_us, shares = 10, 2_000_000, set()
    for _ in range(50):
        worked_us = int(needed * window_us)
        took_us = worked_us * 100 // percent
        percent = scavenger.share_to_keep_up(10, worked_us, took_us, window_us)
        window_us = took_us + 2_000_000
        shares.add(percent)
        assert took_us < 60_000_000
    assert (shares != {10}) == lags


async def test_a_request_gets_its_complete_purge_after_a_restart(monkeypatch):
    async with nodes(1) as cluster:
        await append(cluster)
        assert await requested(cluster) == []
        await delete(cluster)
        await cluster.members["n1"].tasks.scavenger.request()
        cluster.kill("n1")
        purges = []
        monkeypatch.setattr(cluster.storages["n1"], "purge", lambda complete: purges.append(complete))
        cluster.start("n1")
        await until(lambda: True in purges and not secrets(cluster))
        await rounds(cluster, monkeypatch)
        assert purges.count(True) == 1


async def test_the_first_scavenge_does_not_read_a_longer_log(monkeypatch):
    monkeypatch.setattr(model, "STRETCH_MIN", 8)

    async def entries_read(length):
        async with nodes(1) as cluster:
            for position in (1, 2, 3):
                await append(cluster, length // 3)
                await move(cluster, position)
            storage, read = cluster.storages["n1"], []

            def counted(method):
                return lambda *given: (read.extend(entries := method(*given)), entries)[1]

            with monkeypatch.context() as patch:
                for name in ("entries", "entries_at"):
                    patch.setattr(storage, name, counted(getattr(storage, name)))
                assert await requested(cluster) == []
            assert moves(cluster) == [3]
            return len(read)

    assert await entries_read(300) < await entries_read(30) + 30
