"""`backup prune` and `restore --until` where timestamps mislead, as after a clock was ahead."""

import asyncio
import time
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from allsource.cli.backup.manifest import BACKUPS
from allsource.client import Backoff, NewEvent
from allsource.config.load import load_settings
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import UpgradeRequired
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import mark_of_group, parked_stream
from allsource.storage.model.times import rfc3339
from tests.node.members import until
from tests.support.backups import Site
from tests.support.trading import PARTITIONS, running
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long

HOUR = 3600
STREAM_IN = {partition_of(f"s-{number}", PARTITIONS): f"s-{number}" for number in range(40)}


@pytest.fixture
async def site(tmp_path, capsys):
    site = Site(tmp_path, capsys)
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as site.client:
        site.nodes.running["n1"].parts.participation.member.tasks.scavenger.stop()
        yield site


@contextmanager
def ahead(seconds):
    """Move the clock of the node and of the commands."""
    real = time.time_ns
    with patch("time.time_ns", lambda: real() + seconds * 10**9):
        yield


def now():
    return rfc3339(time.time_ns() // 1000)


def prune(site, before):
    return site.command("backup", "prune", site.dest, "--keep=1", "--yes", "--deleted-before", before)[0]


@pytest.mark.parametrize("case", ["caught up", "not scavenged", "release 0.4"])
async def test_prune_does_not_trust_a_partition_that_is_dated_ahead(site, case):
    with ahead(HOUR):
        await site.fill(1, "s")
    storage = site.nodes.running["n1"].parts.storage
    await until(lambda: storage.mark_names(partition_of("s", PARTITIONS), "clock:ahead/", "", 1))
    before = now()
    await site.backup()
    await site.client.erase("s")
    erased_at = now()
    with ahead(2 * HOUR if case == "caught up" else 0):
        manifest = (await site.backup(full=case == "not scavenged")).manifest
        if case == "release 0.4":
            logs = [[replace(segment, cut=None) for segment in log] for log in manifest.logs]
            site.archive.save(replace(manifest, logs=logs), BACKUPS)
        assert prune(site, erased_at) == 1
        assert prune(site, before) == (case != "caught up")
        site.scavenge()
        await site.backup(full=True)
        assert prune(site, erased_at) == 0


async def test_prune_does_not_trust_a_backup_that_is_dated_ahead(site):
    await site.fill(1, "s")
    with ahead(HOUR):
        await site.backup()
    await site.client.erase("s")
    erased_at = now()
    assert prune(site, erased_at) == 1
    await site.backup()
    assert prune(site, erased_at) == 1


@pytest.mark.parametrize("backup_ahead_s", [0, HOUR])
async def test_until_passes_over_a_backup_that_only_seems_to_reach_the_time(site, backup_ahead_s):
    with ahead(HOUR):
        await site.fill(1, STREAM_IN[1])
    with ahead(backup_ahead_s):
        await site.backup()
    async with site.nodes.client() as site.client:
        await site.fill(3, STREAM_IN[0])
    moment = now()
    await site.backup()
    status, said = site.restore("--until", moment, "--rewind-groups")
    assert status == 0, said
    assert said["events"] == 3


@pytest.mark.parametrize(
    ("step_s", "outputs", "backup_after_s", "rewound"),
    [(HOUR, 1, 60, ["g"]), (HOUR, 1, 2 * HOUR, ["g"]), (0, 2, 60, [])],
    ids=["still ahead", "caught up", "only idle"],
)
@pytest.mark.parametrize("option", ["--rewind-groups", "--no-rewind-groups", ""])
async def test_until_rewinds_a_group_whose_output_is_dated_ahead(
    site, option, step_s, outputs, backup_after_s, rewound
):
    await site.fill(1, STREAM_IN[0])
    await site.client.move_marks(0, [Mark(mark_of_group("g"), 0, 1)])
    with ahead(step_s):
        await site.fill(3, STREAM_IN[1])
    storage = site.nodes.running["n1"].parts.storage
    await until(lambda: not step_s or storage.mark_names(1, "clock:ahead/", "", 1))
    await site.fill(outputs, STREAM_IN[1])
    async with site.nodes.client() as client:
        await client.move_marks(0, [Mark(mark_of_group("g"), 1, 1)])
    with ahead(30):
        moment = now()
    with ahead(backup_after_s):
        await site.fill(3, STREAM_IN[1])
        await site.backup()
    status, said = site.restore("--until", moment, *option.split())
    if not option and step_s:
        assert (status, "--no-rewind-groups" in str(said)) == (2, True)
        return
    assert said["rewound_groups"] == (rewound if option == "--rewind-groups" else [])
    assert len(said["warnings"]) == len(rewound) * (option != "--no-rewind-groups")


async def test_until_refuses_a_time_before_the_clock_was_corrected(site):
    storage = site.nodes.running["n1"].parts.storage
    await site.fill(1, STREAM_IN[0])
    moment = now()
    with ahead(30):
        with ahead(HOUR):
            await site.fill(1, STREAM_IN[1])
        await until(lambda: storage.mark_names(1, "clock:ahead/", "", 1))
    with ahead(2 * HOUR):
        await site.backup()
    assert "--rewind-groups" in site.restore("--until", moment)[1]


async def fill_ahead(site, *, backup):
    storage = site.nodes.running["n1"].parts.storage
    with ahead(HOUR):
        await site.fill(1, STREAM_IN[1])
        if backup:
            await site.backup()
    await until(lambda: storage.mark_names(1, "clock:ahead/", "", 1))


async def test_a_later_backup_shows_that_an_earlier_one_is_dated_ahead(site):
    await fill_ahead(site, backup=True)
    async with site.nodes.client() as site.client:
        await site.fill(3, STREAM_IN[0])
    moment = now()
    with ahead(2 * HOUR):
        await site.backup()
    advice = f"--backup {site.archive.ids()[0]}"
    assert advice in site.restore("--until", moment)[1]
    status, said = site.restore("--until", moment, "--rewind-groups")
    assert status == 0, said
    assert advice in said["warnings"][0]
    assert said["events"] == 3


async def test_prune_does_not_trust_a_deletion_that_was_dated_ahead(site):
    await fill_ahead(site, backup=False)
    await site.client.erase(STREAM_IN[1])
    erased_at = now()
    with ahead(2 * HOUR):
        await site.backup()
        assert prune(site, erased_at) == 1
        site.scavenge()
        await site.backup(full=True)
        assert prune(site, erased_at) == 0


async def test_until_refuses_a_time_between_two_events_that_follow_the_mark(site):
    with patch("time.time_ns", return_value=(int(time.time()) + HOUR) * 10**9):
        await site.fill(1, STREAM_IN[1])
    await until(lambda: site.nodes.running["n1"].parts.storage.mark_names(1, "clock:ahead/", "", 1))
    first, _ = [await site.client.append(STREAM_IN[1], NewEvent.json("T")) for _ in range(2)]
    with ahead(2 * HOUR):
        await site.backup()
    assert "--rewind-groups" in site.restore("--until", rfc3339(first.timestamp_us))[1]


@pytest.mark.parametrize("case", ["refused", "not scavenged"])
async def test_prune_does_not_vouch_for_the_stored_error_of_an_erased_event(site, case):
    errors = site.nodes.running["n1"].parts.participation.member.tasks.stored_errors

    @site.client.consumer("g", poison="park", retry=Backoff(attempts=1))
    async def member(event, context):
        if event.version == 2:
            raise ValueError("no such customer")

    await site.fill(2, "s")
    working = asyncio.create_task(member.run())
    async with (
        asyncio.timeout(DEADLINE_S),
        site.client.subscribe(
            stream=parked_stream("g", partition_of("s", PARTITIONS), PARTITIONS)
        ) as links,
    ):
        await anext(aiter(links))
    member.stop()
    await working
    with patch.object(errors, "_refusal", lambda: UpgradeRequired("a member cannot store the format")):
        await site.client.erase("s")
        erased_at = now()
        site.scavenge()
        await site.backup()
    if case == "not scavenged":
        await errors.remove_now()
        await site.backup(full=True)
    assert prune(site, erased_at) == 1
    await errors.remove_now()
    site.scavenge()
    await site.backup(full=True)
    assert prune(site, erased_at) == 0
