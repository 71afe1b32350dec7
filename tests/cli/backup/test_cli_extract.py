"""`allsource extract` and `undelete`, and the manual's recipe that brings deleted streams back."""

import asyncio
import itertools
import json
import shlex
import shutil
import time
from contextlib import closing
from datetime import timedelta
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import yaml

from allsource import RetentionPolicy, Timer
from allsource.cli.app import run
from allsource.cli.backup.archive import Archive
from allsource.cli.extract.files import Extraction, with_original_time
from allsource.cli.extract.undelete import _Steps
from allsource.cli.output import LISTED_MAX
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.importer.storing import Storing
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.client import BINARY, Event, InvalidRequest, NewEvent, NotFound, TimerFired
from allsource.config.load import load_settings
from allsource.storage.model.answers import removals_of
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.deletion.deletions import DeletionState, expiry
from allsource.storage.model.events import JSON, new_event_id
from allsource.storage.model.partition import partition_of
from allsource.storage.model.times import rfc3339
from tests.examples import fenced, page
from tests.support.backups import Site, events_of
from tests.support.s3 import FakeS3, use_endpoint
from tests.support.trading import PARTITIONS, running

pytestmark = pytest.mark.long

_ALL = "--prefix order- --since 2020-01-01T00:00:00Z"
_time_ns = time.time_ns


class Shop(Site):
    """A cluster in which the commands of the recipe run."""

    async def type(self, line, status=0):
        self._capsys.readouterr()
        actual = await asyncio.to_thread(run, [*shlex.split(line), "--timeout", "60"])
        said = "".join(self._capsys.readouterr())
        assert actual == status, said
        return said

    def add_users(self, roles_by_name):
        settings = yaml.safe_load(self.old.read_text())
        self.old.write_text(yaml.safe_dump({**settings, "auth": {"users_file": "users.yaml"}}))
        self.tokens = {}
        for name, roles in roles_by_name.items():
            assert (
                run(["users", "add", name, "--file-only", *(f"--role={role}" for role in roles.split())])
                == 0
            )
            self.tokens[name] = self._capsys.readouterr().out.strip()
        file = self.old.with_name("users.yaml")
        users = yaml.safe_load(file.read_text())
        for user in users:
            if user["name"] == "limited":
                user["limits"] = {"tag_bytes": "1MiB"}
        file.write_text(yaml.safe_dump(users))

    def recipe(self):
        blocks = fenced(page("operating/backup-and-restore"), "console")
        (block,) = [one for one in blocks if "allsource extract" in one]
        return block.replace("$ allsource ", "").replace("backups/shop", "dest").splitlines()

    async def extract(self, options="--stream order-1", status=0):
        shutil.rmtree("undo", ignore_errors=True)
        return await self.type(f"extract dest --out undo {options}", status)

    async def load(self, options="", status=0):
        return await self.type(f"undelete undo {options}", status)

    async def interrupt_after(self, step):
        """Stop `undelete` after a step, and before it records that."""
        act = getattr(_Steps, step)

        async def interrupted(*arguments):
            await act(*arguments)
            raise InvalidRequest("interrupted")

        with patch.object(_Steps, step, interrupted):
            assert "Keep undo, and repeat" in await self.load(status=1)

    async def undo(self, options="--stream order-1", status=0):
        await self.backup()
        said = await self.extract(options, status)
        await self.load()
        return said

    async def add(self, *values, stream="order-1", **options):
        await self.client.append(stream, [NewEvent.json("Paid", value) for value in values], **options)

    async def add_copy(self, value):
        """Append what looks like the undeleted copy of an unknown event."""
        event_id = copy_key("order-1", new_event_id()).ljust(16, b"\0")
        await self.client.append("order-1", NewEvent.json("Paid", value, id=event_id))

    async def events(self, stream="order-1"):
        return (await self.client.read_stream(stream)).events

    async def values(self, stream="order-1"):
        return [event.json() for event in await self.events(stream)]

    async def expire(self, before):
        await self.submit(deletion_request(expiry("order-1", before), new_event_id(), PARTITIONS))

    async def pass_days(self, monkeypatch, days):
        """Set the clock this many days ahead, and wait until the due timers have fired."""
        monkeypatch.setattr(time, "time_ns", lambda: _time_ns() + days * 86_400 * 10**9)
        while any(  # noqa: ASYNC110
            each.due_us * 1000 <= time.time_ns() for each in await self.client.timers("order-1")
        ):
            await asyncio.sleep(0.02)

    def edit(self, name, change):
        file = Path(f"undo/{name}.jsonl")
        file.write_bytes(b"\n".join(change(file.read_bytes().splitlines())))

    def accept_uncertain_timers(self):
        self.edit("timers", lambda lines: lines + Path("undo/uncertain.jsonl").read_bytes().splitlines())

    def extracted(self):
        return b"".join(path.read_bytes() for path in Path("undo").glob("*"))


@pytest.fixture
async def shop(tmp_path, capsys, monkeypatch, request):
    shop = Shop(tmp_path, capsys)
    monkeypatch.delenv("ALLSOURCE_SECRET", raising=False)
    monkeypatch.setenv("ALLSOURCE_CONFIG", str(shop.old))
    monkeypatch.chdir(tmp_path)
    if hasattr(request, "param"):
        shop.add_users(request.param)
    for module in ("backup.command", "extract.command", "extract.undelete"):
        monkeypatch.setattr(f"allsource.cli.{module}.run_loop", asyncio.run)  # a thread has no signals
    async with running(load_settings(shop.old)) as shop.nodes, shop.nodes.client() as shop.client:
        await shop.fill(1, "other")
        await shop.backup()  # from now on, deleted events wait for the next
        yield shop


def timer(name, data=0, labels=()):
    return Timer(name, timedelta(days=1), NewEvent.json("TimedOut", data), labels)


async def time_between_writes(shop):
    """A time after all earlier records, and before all later ones."""
    newest = [event.timestamp_us async for event in shop.client.scan()]
    moment = max(time.time_ns() // 1000, *newest) + 20_000
    await asyncio.sleep((moment + 20_000) / 1e6 - time.time())
    return rfc3339(moment)


async def test_undelete_refuses_until_an_eventsourcing_application_is_named(shop):
    await shop.client.append("{Bank}/1", NewEvent.json("bank.domain:Account.Opened"))
    await shop.client.delete("{Bank}/1")
    await shop.backup()
    await shop.extract("--stream {Bank}/1")
    assert "followers of Bank" in await shop.type("undelete undo", status=1)
    await shop.type("undelete undo --handle-again Bank")


async def follow(shop, name, newest, **selection):
    """Let a group handle everything up to this append."""

    @shop.client.consumer(name, **selection)
    async def consumer(event, context): ...

    running = asyncio.create_task(consumer.run())
    await shop.client.group(name).wait_for(newest, timeout_s=60)
    consumer.stop()
    await running


@pytest.mark.parametrize("command", ["undelete undo", "import undo/events.jsonl --undelete"])
async def test_undelete_refuses_until_the_groups_that_have_handled_the_events_are_named(
    shop, command, monkeypatch
):
    monkeypatch.setattr("allsource.cli.transfer.importer.load.run_loop", asyncio.run)
    earlier = await shop.client.append("order-1", NewEvent.json("Placed"))
    await follow(shop, "behind", earlier, types=["Paid"])
    newest = await shop.client.append("order-1", NewEvent.json("Paid", 10))
    await follow(shop, "totals", newest, prefix="order-", types=["Paid"])
    await follow(shop, "mails", newest)
    await follow(shop, "other-type", newest, types=["Shipped"])
    await follow(shop, "other-prefix", newest, prefix=["offer-", "own-"])
    await shop.client.delete("order-1")
    await shop.backup()
    await shop.extract()
    # An import cannot know where this cluster had the events.
    named = ["mails", "totals"] if command.startswith("undelete") else ["behind", "mails", "totals"]
    assert f": {', '.join(named)}." in await shop.type(command, status=1)
    accepted = " ".join(f"--handle-again {name}" for name in named[:-1])
    assert ": totals." in await shop.type(f"{command} {accepted}", status=1)
    with pytest.raises(NotFound):
        await shop.client.read_stream("order-1")
    await shop.type(f"{command} {accepted} --handle-again totals")
    assert [event.type for event in await shop.events()] == ["Placed", "Paid"]


async def test_the_recipe_brings_back_a_prefix_and_changes_nothing_else(shop, monkeypatch):
    monkeypatch.setattr("allsource.cli.extract.files._SECTION_BYTES", 500)
    client, names = shop.client, ["order-1", "order-{2}", "order-3", "order-4"]
    odd = [NewEvent("Placed", b'{"n":\n1.10}', b'{"by":7}'), NewEvent("Scanned", b"\xff", encoding=BINARY)]
    for name in (*names, "order-old", "order-kept"):
        await shop.add(1, 2, stream=name, labels=["customer:7"], timers=[timer("payment")])
    await client.append("order-1", odd)
    await client.delete("order-old")
    before = {name: await shop.events(name) for name in names}
    since = await time_between_writes(shop)
    await client.delete("order-1")
    await client.delete("order-{2}")
    await client.truncate("order-3", before=2)
    await client.truncate("order-4", before=3)
    await shop.add(3, 4, stream="order-{2}", timers=[timer("newer")])
    before["order-{2}"] += await shop.events("order-{2}")
    others = [one for one in await events_of(client) if one[2] not in names]

    for line in shop.recipe():
        await shop.type(line.replace("2026-01-31T12:00:00Z", since))
    assert "Nothing was changed" in await shop.load()
    for name, old in before.items():
        assert [(e.type, e.data, e.labels, e.metadata_json()) for e in await shop.events(name)] == [
            (
                e.type,
                e.data,
                e.labels,
                {**(e.metadata_json() or {}), "original_timestamp": rfc3339(e.timestamp_us)},
            )
            for e in old
        ]
        assert not removals_of(await client.stream_info(name)).is_truncated
    assert [one for one in await events_of(client) if one[2] not in names] == others
    assert {(each.stream, each.name) async for each in client.scan_timers()} == {
        ("order-{2}", "newer"),
        *((name, "payment") for name in ("order-1", "order-3", "order-4", "order-kept")),
    }


async def test_no_erased_event_returns_whenever_it_was_erased(shop):
    await shop.add(*[f"secret-{n}" for n in range(4)], "late", "kept")
    await shop.backup()
    await shop.client.erase("order-1", [1])
    await shop.client.delete("order-1")
    await shop.client.erase("order-1", [2])
    await shop.backup()
    await shop.client.erase("order-1", [3])
    await shop.add("newer")
    shop.scavenge()
    await shop.backup(full=True)
    await shop.client.erase("order-1", [4])
    await shop.extract()
    assert b"secret" not in shop.extracted()
    await shop.interrupt_after("delete_streams")
    await shop.client.erase("order-1", [5])
    await shop.load()
    assert await shop.values() == [*[None] * 5, "kept", "newer"]


@pytest.mark.parametrize("by_label", [False, True])
async def test_no_erased_timer_returns(shop, by_label):
    await shop.add(1, timers=[timer("payment", "secret", ("customer:7",))])
    await shop.client.delete("order-1")
    await shop.backup()
    await shop.extract()
    await (shop.client.erase_by_label(["customer:7"]) if by_label else shop.client.erase("order-1"))
    assert "extract it again" in await shop.load(status=1)
    assert not await shop.client.timers("order-1")
    assert "a timer" in await shop.extract()
    assert b"secret" not in shop.extracted()


async def test_streams_are_extracted_concurrently_and_each_sees_an_erasure(shop, monkeypatch):
    names = [f"order-{number}{{shared}}" for number in range(3)]
    for name in names:
        await shop.add(1, stream=name, timers=[timer("payment", "secret", ("customer:7",))])
        await shop.client.delete(name)
    await shop.backup()
    await shop.client.erase_by_label(["customer:7"])
    head, together = Destination.head, asyncio.Barrier(len(names))

    async def head_with_the_others(*arguments):
        found = await head(*arguments)
        await asyncio.wait_for(together.wait(), 60)
        return found

    monkeypatch.setattr(Destination, "head", head_with_the_others)
    assert "3 events and 0 timers" in await shop.extract(_ALL)
    assert b"secret" not in shop.extracted()


async def test_an_erasure_during_the_import_withholds_only_the_timers_that_it_may_cover(shop):
    for number, labels in enumerate([("customer:7",), ("customer:8",), ()]):
        await shop.add(1, stream=f"order-{number}", timers=[timer("payment", labels=labels)])
        await shop.client.delete(f"order-{number}")
    await shop.backup()
    await shop.extract(_ALL)
    await shop.interrupt_after("import_events")
    await shop.client.erase_by_label(["customer:7"])
    assert "timers of 2 streams were not set" in await shop.load(status=1)
    assert [each.stream async for each in shop.client.scan_timers()] == ["order-2"]
    shop.edit(
        "timers", lambda lines: [b"\xef\xbb\xbf", *(e + b"\r" for e in lines if b"customer:7" not in e)]
    )
    assert "lacks 1 extracted timer" in await shop.load("--undelete-unverified")
    assert {each.stream async for each in shop.client.scan_timers()} == {"order-1", "order-2"}


@pytest.mark.parametrize("by_label", [False, True])
async def test_a_refusal_of_the_import_comes_before_any_deletion(shop, by_label):
    await shop.add(1, labels=["customer:7"])
    await shop.client.delete("order-1")
    await shop.add_copy(2)
    await shop.add(3)
    await shop.backup()
    await (shop.client.erase_by_label(["customer:7"]) if by_label else shop.client.erase("order-1", [2]))
    said = await shop.extract(status=1)
    assert "--undelete-unverified" in said
    assert ("by label" in said) == by_label
    assert not shop.extracted()
    await shop.extract("--stream order-1 --undelete-unverified")
    await shop.load()
    assert await shop.values() == [1, 2 if by_label else None, 3]


async def test_what_retention_deleted_before_a_truncation_stays_deleted(shop):
    await shop.add(1, 2, 3, 4, 5, 6)
    await shop.client.erase("order-1", [6])
    await shop.backup()
    await shop.expire(2)
    await shop.extract(status=1)
    await shop.client.truncate("order-1", before=4)
    assert "Take a backup" in await shop.extract(status=1)
    await shop.backup()
    await shop.expire(5)
    shop.scavenge()
    await shop.backup(full=True)  # its events are blank
    await shop.undo()
    assert await shop.values() == [2, 3, 4, 5, None]


@pytest.mark.parametrize(("since", "expected"), [("", [2]), ("--since 2020-01-01T00:00:00Z", [1, 2])])
async def test_a_stream_that_was_deleted_twice_comes_back_once(shop, since, expected):
    for value in (1, 2):
        await shop.add(value)
        await shop.client.delete("order-1")
    await shop.undo(f"--stream order-1 {since}")
    assert "already" in await shop.extract(f"--stream order-1 {since}", status=1)
    metadata = [event.metadata for event in await shop.events()]
    await shop.client.delete("order-1")
    await shop.undo()
    assert await shop.values() == expected
    assert [event.metadata for event in await shop.events()] == metadata


async def test_what_cannot_come_back_is_named(shop):
    await shop.add(1)
    await shop.add(1, stream="order-2")
    await shop.backup()
    await shop.add(2, 3)
    await shop.client.delete("order-1")
    await shop.client.delete("order-2", forever=True)
    await shop.add(4)
    shop.scavenge()
    said = await shop.undo(_ALL, status=1)
    assert "versions 2-3" in said
    assert "'order-2'" in said
    assert await shop.values() == [1, 4]


async def test_records_without_an_author_count_as_those_of_a_user(shop, monkeypatch):
    encode = DeletionState.encode
    monkeypatch.setattr(
        DeletionState, "encode", lambda state: encode(DeletionState(state.first_version, state.deleted_at))
    )
    await shop.add(1, 2, 3)
    for before in (2, 3, 3):
        await shop.client.truncate("order-1", before=before)
    await shop.undo()
    assert await shop.values() == [2, 3]


async def test_only_the_needed_partition_is_read_and_another_chain_replaces_a_damaged_file(
    shop, monkeypatch
):
    await shop.fill(8, "order-{}")
    await shop.backup()
    partition = partition_of("order-1", PARTITIONS)
    damaged = (await shop.backup(full=True)).manifest.logs[partition][0]
    await shop.client.delete("order-1")
    await shop.backup()
    (shop.dest / damaged.name).write_bytes(b"damaged")
    read, entries = [], Archive.entries
    monkeypatch.setattr(Archive, "entries", lambda self, one: read.append(one.name) or entries(self, one))
    assert damaged.name in await shop.extract(_ALL)
    assert {int(name.split("-")[2]) for name in read} == {partition}
    await shop.type("extract dest --out undo --stream order-1", status=1)  # it keeps existing files
    await shop.load()
    assert await shop.values() == [1]


async def test_only_the_streams_that_have_changed_since_the_extraction_are_left_out(shop):
    client = shop.client
    changes = {
        "order-appended": lambda name: shop.add(3, stream=name),
        "order-timed": lambda name: shop.add(stream=name, timers=[timer("newer")]),
        "order-cancelled": lambda name: shop.add(stream=name, cancel_timers=["payment"]),
        "order-labelled": lambda name: client.erase_by_label(["customer:8"]),
        "order-erased": lambda name: client.erase(name, [2]),
        "order-closed": lambda name: client.delete(name, forever=True),
    }
    for name in ("order-1", *changes):
        labels = ["customer:7"] * (name == "order-labelled")
        await shop.add(1, 2, stream=name, labels=labels, timers=[timer("payment")])
        await client.truncate(name, before=2)
    await shop.backup()
    await shop.extract(_ALL)
    for name, change in changes.items():
        await change(name)

    async def changed():
        timers = [each async for each in client.scan_timers() if each.stream in changes]
        return timers, [one for one in await events_of(client) if one[2] in changes]

    before, said = await changed(), await shop.load(status=1)
    assert all(f"{name!r}: left as it is" in said for name in changes)
    assert "other content" not in said
    assert await changed() == before
    assert await shop.values() == [1, 2]

    await shop.undo(f"{_ALL} --undelete-unverified", status=1)  # it names `order-1` and `order-closed`
    assert await shop.values("order-appended") == [1, 2, 3]
    assert await shop.values("order-erased") == [1, None]
    assert await shop.values() == [1, 2]


async def test_a_second_extraction_of_a_stream_adds_nothing(shop):
    await shop.add(1, 2, timers=[timer("payment")])
    await shop.client.truncate("order-1", before=2)
    await shop.backup()
    await shop.type("extract dest --out second --stream order-1")
    await shop.undo()
    await shop.add(cancel_timers=["payment"])
    assert "another import" in await shop.type("undelete second", status=1)
    assert (await shop.values(), await shop.client.timers("order-1")) == ([1, 2], [])


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_timers_that_keep_firing_follow_the_old_events_once(shop, monkeypatch, is_deleted):
    """They become due after the extraction, just before the deletion, and during the import."""
    await shop.add(1, 2)
    await (shop.client.delete("order-1") if is_deleted else shop.client.truncate("order-1", before=2))
    await shop.add(timers=[Timer(str(n), timedelta(days=n), NewEvent.json("Due", n)) for n in (5, 4, 3, 9)])
    await shop.backup()
    await shop.extract()
    remove, import_events = Destination.remove, _Steps.import_events
    pass_days = partial(shop.pass_days, monkeypatch)

    def after_days(days, act):
        async def later(*arguments):
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(pass_days(days), loop))
            await act(*arguments)

        loop = asyncio.get_running_loop()
        return later

    await pass_days(3)
    monkeypatch.setattr(Destination, "remove", after_days(4, remove))
    monkeypatch.setattr(_Steps, "import_events", after_days(5, import_events))
    await shop.load()
    await pass_days(5)
    assert await shop.values() == [1, 2, 3, 4, 5]
    assert [each.name for each in await shop.client.timers("order-1")] == ["9"]


@pytest.mark.parametrize("step", ["delete_streams", "import_events", "set_timers"])
async def test_an_interrupted_import_can_be_repeated(shop, step):
    names = "order-1", "order-2"
    for name in names:
        await shop.add(1, stream=name, timers=[timer("cancelled")])
        await shop.client.delete(name)
        await shop.add(stream=name, timers=[timer("pending")])
    await shop.add(2)
    await shop.backup()
    await shop.extract(_ALL)
    shop.accept_uncertain_timers()
    await shop.interrupt_after(step)
    assert len([each async for each in shop.client.scan_timers()]) == (4 if step == "set_timers" else 0)
    await shop.load()
    assert [await shop.values(name) for name in names] == [[1, 2], [1]]
    assert len([each async for each in shop.client.scan_timers()]) == 4


async def test_only_one_import_uses_a_directory_at_a_time(shop, monkeypatch):
    await shop.add(1, 2)
    await shop.client.truncate("order-1", before=2)
    await shop.backup()
    await shop.extract()
    import_events = _Steps.import_events

    async def beside_a_second(*arguments):
        monkeypatch.setattr(_Steps, "import_events", import_events)
        assert "another `undelete`" in await shop.load(status=1)
        await import_events(*arguments)

    monkeypatch.setattr(_Steps, "import_events", beside_a_second)
    await shop.load()
    assert await shop.values() == [1, 2]


async def test_the_timers_may_be_saved_in_utf16(shop):
    await shop.add(1, timers=[timer("payment", "größer")])
    await shop.client.delete("order-1")
    await shop.backup()
    await shop.extract()
    shop.edit("timers", lambda lines: [f"{lines[0].decode()}\r\n".encode("utf-16")])
    await shop.load()
    assert [each.event.data for each in await shop.client.timers("order-1")] == ['"größer"'.encode()]


async def test_faulty_files_are_refused_before_any_deletion(shop):
    await shop.add(1, 2, timers=[timer("payment")])
    await shop.client.truncate("order-1", before=2)
    await shop.backup()
    await shop.extract()
    shop.edit("timers", lambda lines: [lines[0][:-9]])
    assert "timers.jsonl, line 1" in await shop.load(status=1)
    shop.edit("events", lambda lines: lines[:-2])
    assert "edited or damaged" in await shop.load(status=1)
    assert "output of `extract`" in await shop.type("undelete dest", status=1)
    assert await shop.values() == [2]


async def test_the_files_of_another_cluster_or_founding_are_refused(shop):
    await shop.add(1, 2)
    await shop.client.truncate("order-1", before=2)
    await shop.backup()
    await shop.extract()
    extraction = Extraction.load(Path("undo"))
    cluster_id, founding_id = extraction.identity
    for identity in [("other", founding_id), (cluster_id, "other")]:
        extraction.identity = identity
        extraction.save(Path("undo"))
        assert "another cluster, or from before a restore" in await shop.load(status=1)
        assert await shop.values() == [2]


async def test_an_event_that_is_appended_during_the_import_stays_and_is_reported(shop):
    await shop.add(1, 2, timers=[timer("payment", 1)])
    await shop.client.truncate("order-1", before=2)
    await shop.backup()
    await shop.extract()
    await shop.interrupt_after("delete_streams")
    await shop.add(3, timers=[timer("payment", 2)])
    assert "'order-1': events that were appended" in await shop.load(status=1)
    assert await shop.values() == [3, 1, 2]
    assert [each.event.data for each in await shop.client.timers("order-1")] == [b"2"]


async def test_the_timers_of_every_undone_deletion_return(shop):
    await shop.add(1, 2, timers=[timer("a", 1), timer("b", 1)])
    await shop.client.truncate("order-1", before=2)
    await shop.client.delete("order-1")
    await shop.add(3, timers=[timer("b", 2)])
    await shop.client.delete("order-1")
    await shop.backup()
    await shop.extract("--stream order-1 --since 2020-01-01T00:00:00Z")
    shop.accept_uncertain_timers()
    await shop.interrupt_after("import_events")
    await shop.add(4)
    await shop.load()  # an append after the last copy is in order
    assert await shop.values() == [1, 2, 3, 4]
    assert {each.name: each.event.data for each in await shop.client.timers("order-1")} == {
        "a": b"1",
        "b": b"2",
    }


async def test_a_timer_that_a_later_append_may_have_ended_is_not_set_by_default(shop):
    later = {
        "order-paid": [((2,), {"cancel_timers": ["payment"]})],
        "order-cancelled": [((), {"cancel_timers": ["payment"]})],
        "order-replaced": [((), {"timers": [timer("payment", 2)]}), ((), {"cancel_timers": ["payment"]})],
        "order-quiet": [],
    }
    for name, appends in later.items():
        await shop.add(1, stream=name, timers=[timer("payment")])
        await shop.client.delete(name)
        for values, options in appends:
            await shop.add(*values, stream=name, **options)
    await shop.backup()
    said = await shop.extract(_ALL)
    assert [name for name in later if f"{name!r}: an append after" not in said] == ["order-quiet"]
    assert "lacks 3 extracted timers" in await shop.load()
    assert [each.stream async for each in shop.client.scan_timers()] == ["order-quiet"]

    await shop.add(stream="order-quiet", cancel_timers=["payment"])
    shop.accept_uncertain_timers()
    assert "3 timers set" in await shop.load()
    assert {each.stream async for each in shop.client.scan_timers()} == later.keys() - {"order-quiet"}
    assert "Nothing was changed" in await shop.load()


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_stream_still_knows_which_timers_have_fired(shop, monkeypatch, is_deleted):
    await shop.add(1, timers=[timer("fired"), timer("cancelled"), timer("pending")])
    await shop.pass_days(monkeypatch, 1)
    await (shop.client.delete("order-1") if is_deleted else shop.client.truncate("order-1", before=2))
    await shop.add(timers=[timer("cancelled"), timer("pending")])
    await shop.add(cancel_timers=["cancelled"])
    await shop.backup()
    await shop.extract()
    await shop.interrupt_after("set_timers")
    await shop.load()
    with pytest.raises(TimerFired):
        await shop.add(2, cancel_timers=["fired"])
    assert [each.name for each in await shop.client.timers("order-1")] == ["pending"]
    await shop.add(2, cancel_timers=["cancelled", "pending"])


async def test_a_deletion_of_only_timers_is_named(shop):
    for name in ("order-1", "order-2"):
        await shop.add(1, stream=name, timers=[timer("payment")])
    await shop.client.delete("order-2")
    since = await time_between_writes(shop)
    for name in ("order-2", "order-3"):
        await shop.add(stream=name, timers=[timer("reminder")])
    for name in ("order-1", "order-1", "order-2", "order-3"):
        await shop.client.delete(name)
    said = await shop.undo(f"--prefix order- --since {since}", status=1)
    assert [n for n in "123" if f"'order-{n}': leaving out the timers" in said] == ["2", "3"]
    assert [(each.stream, each.name) async for each in shop.client.scan_timers()] == [
        ("order-1", "payment")
    ]


async def test_the_consent_for_events_does_not_cover_the_timers_of_an_erased_stream(shop):
    await shop.add(1, timers=[timer("payment", "secret")])
    await shop.client.delete("order-1")
    await shop.backup()
    await shop.extract()
    await shop.interrupt_after("import_events")
    await shop.client.erase("order-1")
    assert "may cover its timers" in await shop.load("--undelete-unverified", status=1)
    assert not await shop.client.timers("order-1")


async def test_the_event_of_a_fired_timer_stays_if_its_line_is_removed(shop, monkeypatch):
    await shop.add(1, 2, timers=[timer("payment", 3)])
    await shop.client.truncate("order-1", before=2)
    await shop.backup()
    await shop.extract()
    await shop.pass_days(monkeypatch, 1)
    shop.edit("timers", lambda lines: [])
    assert "left as it is" in await shop.load(status=1)
    assert await shop.values() == [2, 3]


async def test_a_stream_whose_timers_fire_before_every_deletion_does_not_hold_up_the_others(
    shop, monkeypatch
):
    for name in ("order-1", "order-2"):
        await shop.add(0, 0, stream=name)
        await shop.client.truncate(name, before=2)
    await shop.add(timers=[Timer(str(n), timedelta(days=n), NewEvent.json("Due", n)) for n in range(1, 9)])
    await shop.backup()
    await shop.extract(_ALL)
    remove, days, loop = Destination.remove, itertools.count(1), asyncio.get_running_loop()

    async def after_a_firing(self, command, *arguments):
        if command.stream == "order-1":
            firing = shop.pass_days(monkeypatch, next(days))
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(firing, loop))
        await remove(self, command, *arguments)

    monkeypatch.setattr(Destination, "remove", after_a_firing)
    assert "'order-1': left as it is, because its timers" in await shop.load(status=1)
    assert (await shop.values(), await shop.values("order-2")) == ([0, 1, 2, 3, 4, 5], [0, 0])
    assert len(await shop.client.timers("order-1")) == 3


@pytest.mark.parametrize("timers", [[], [timer("payment")]])
async def test_an_append_after_the_extraction_counts_although_it_is_deleted(shop, timers):
    await shop.add(1, 2, timers=timers)
    await shop.client.truncate("order-1", before=2)
    await shop.backup()
    await shop.extract()
    await shop.add(3)
    await shop.client.delete("order-1")
    assert "left as it is" in await shop.load(status=1)
    await shop.undo(_ALL)
    assert await shop.values() == [1, 2, 3]


async def test_a_repetition_replaces_the_deleted_event_of_a_timer(shop, monkeypatch):
    await shop.add(1, 2, timers=[timer("payment", 3)])
    await shop.client.truncate("order-1", before=2)
    await shop.backup()
    await shop.extract()
    await shop.pass_days(monkeypatch, 1)
    await shop.interrupt_after("delete_streams")
    await shop.load()
    await shop.pass_days(monkeypatch, 1)
    assert await shop.values() == [1, 2, 3]


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_the_consent_of_extract_does_not_cover_a_later_erasure_by_label(shop, is_interrupted):
    await shop.add("secret", labels=["customer:7"])
    await shop.client.delete("order-1")
    await shop.add("newer")
    await shop.backup()
    await shop.extract("--stream order-1 --undelete-unverified")
    if is_interrupted:
        await shop.interrupt_after("delete_streams")
    await shop.client.erase_by_label(["customer:7"])
    assert "erasure" in await shop.load(status=1)
    assert not [event async for event in shop.client.scan() if b"secret" in event.data]
    if is_interrupted:
        await shop.load("--undelete-unverified")
        assert await shop.values() == ["secret", "newer"]


async def delete_customers(shop):
    """Delete a stream in which two of four events and timers have the labels of `erase_customers`."""
    for value, labels in {
        "secret-1": ("customer:7", "shop:1"),
        "secret-2": ("customer:8", "shop:1"),
        "kept-1": ("customer:8", "shop:2"),
        "kept-2": (),
    }.items():
        await shop.add(value, labels=labels, timers=[timer(value, value, labels)])
    await shop.client.delete("order-1")
    await shop.backup()


async def erase_customers(shop):
    """Returns the options that name the erasures."""
    await shop.client.erase_by_label(["customer:7"])
    await shop.client.erase_by_label(["customer:8", "shop:1"])
    return """--erased-label customer:7 --erased-label '["customer:8", "shop:1"]'"""


@pytest.mark.parametrize("consent", ["", "--undelete-unverified"])
async def test_the_deleted_events_of_named_labels_return_erased(shop, consent):
    await delete_customers(shop)
    named = await erase_customers(shop)
    await shop.add("newer", labels=["customer:7"])
    assert "--erased-label" in await shop.extract(status=1)
    said = await shop.extract(f"--stream order-1 {named} --erased-label custmer:9 {consent}")
    assert "1 event with 'customer:7'" in said
    assert "no deleted event has 'custmer:9'" in said
    assert b"secret" not in shop.extracted()
    assert b"shop:1" not in shop.extracted()
    shop.accept_uncertain_timers()
    await shop.load(named, status=1)  # it would erase the newer event
    assert "--erased-label" in await shop.load()  # so would the advice to repeat every erasure
    assert await shop.values() == [None, None, "kept-1", "kept-2", "newer"]
    assert {each.name for each in await shop.client.timers("order-1")} == {"kept-1", "kept-2"}


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_undelete_takes_the_labels_that_were_erased_since_the_extraction(shop, is_interrupted):
    await delete_customers(shop)
    await shop.extract()
    if is_interrupted:
        with patch.object(_Steps, "import_events", side_effect=InvalidRequest("interrupted")):
            await shop.load(status=1)
    named = await erase_customers(shop)
    if is_interrupted:
        assert "--erased-label" in await shop.load(status=1)
    await shop.load(named)
    assert await shop.values() == [None, None, "kept-1", "kept-2"]
    assert [bool(event.labels) for event in await shop.events()] == [False, False, True, False]
    assert {each.name for each in await shop.client.timers("order-1")} == {"kept-1", "kept-2"}


async def test_the_advice_for_a_stream_that_an_unnamed_label_leaves_out_brings_it_back(shop):
    await delete_customers(shop)
    await shop.extract()
    named = await erase_customers(shop)
    assert "--erased-label" in await shop.load(status=1)
    assert "imported" not in await shop.load(named, status=1)
    await shop.backup()
    await shop.extract(f"--stream order-1 {named}")
    await shop.load()
    assert await shop.values() == [None, None, "kept-1", "kept-2"]


async def test_a_label_can_be_erased_when_half_of_its_events_are_imported(shop):
    for value, customer in enumerate((7, 8, 7, 8), 1):
        await shop.add(value, labels=[f"customer:{customer}"])
    await shop.client.delete("order-1")
    await shop.backup()
    await shop.extract()
    store = Storing.store

    async def interrupted(self, items):
        await store(self, [each for each in items if each.version < 3])
        raise InvalidRequest("interrupted")

    with patch.object(Storing, "store", interrupted):
        await shop.load(status=1)
    assert await shop.values() == [1, 2]
    await shop.client.erase_by_label(["customer:7"])
    await shop.load("--erased-label customer:7")
    assert await shop.values() == [None, 2, None, 4]


async def test_named_labels_cover_no_later_erasure_and_none_by_version(shop):
    await delete_customers(shop)
    options = f"--stream order-1 {await erase_customers(shop)}"
    await shop.extract(options)
    await shop.client.erase_by_label(["shop:2"])
    assert "left as it is" in await shop.load(status=1)
    await shop.add_copy(5)
    await shop.client.erase("order-1", [5])
    assert "may be a copy" in await shop.extract(options, status=1)


async def test_an_erasure_that_has_found_the_rest_of_a_stream_needs_only_its_label(shop):
    for value, customer in (("secret", 7), ("kept", 8), ("secret", 7)):
        await shop.add(value, labels=[f"customer:{customer}"])
    await shop.backup()
    await shop.expire(3)
    await shop.client.erase_by_label(["customer:7"])
    await shop.backup()
    assert "--erased-label" in await shop.extract(f"{_ALL} --expired", status=1)
    await shop.undo(f"{_ALL} --expired --erased-label customer:7")
    assert await shop.values() == [None, "kept", None]


async def test_an_erased_copy_that_no_backup_holds_stops_the_extraction(shop):
    await shop.add("secret")
    await shop.client.delete("order-1")
    await shop.undo()
    await shop.add(3)
    await shop.client.erase("order-1", [2])
    await shop.expire(3)
    assert "may be a copy" in await shop.extract(f"{_ALL} --expired", status=1)


@pytest.mark.parametrize("is_backed_up", [False, True])
async def test_what_retention_has_deleted_since_the_time_returns_on_request(shop, is_backed_up):
    await shop.add(1, 2, 3, 4)
    await shop.backup()
    await shop.expire(2)
    options = f"--prefix order- --since {await time_between_writes(shop)}"
    await shop.expire(3)
    await shop.expire(5)
    if is_backed_up:
        await shop.backup()
    assert "--expired" in await shop.extract(status=1)
    assert "versions 2-4" in await shop.extract(options, status=1)
    await shop.extract(f"{options} --expired")
    await shop.load()
    assert await shop.values() == [2, 3, 4]


async def test_expired_events_are_named_and_fail_an_undo_only_if_their_policy_has_changed(shop):
    policy = RetentionPolicy("order-", max_count=100)
    await shop.client.set_retention([policy])
    await shop.add(1)
    await shop.backup()
    await shop.add(2, 3, 4)
    options = f"--prefix order- --since {await time_between_writes(shop)}"
    await shop.expire(3)
    shop.scavenge()
    await shop.client.delete("order-1")
    await shop.backup()
    await shop.client.set_retention([policy, RetentionPolicy("log-", max_count=1)])
    assert "versions 1-2" in await shop.extract(options)
    await shop.client.set_retention(
        [RetentionPolicy("order-", max_count=200)], replacing=await shop.client.retention()
    )
    assert "versions 1-2" in await shop.extract(options, status=1)
    said = await shop.extract(f"{options} --expired", status=1)
    assert "versions 2-2, which no readable backup" in said
    assert "policy for 'order-'" in said
    await shop.load()
    assert await shop.values() == [1, 3, 4]


async def test_many_streams_are_summarized_and_the_report_has_all(shop):
    count = 2 * (LISTED_MAX + 1)
    await shop.fill(count, "order-{}")
    for number in range(count):
        await shop.client.delete(f"order-{number}", forever=bool(number % 2))
    await shop.add(stream="order-timed", timers=[timer("payment")])
    await shop.client.delete("order-timed")
    assert (await shop.type("backup status")).count("order-") == LISTED_MAX
    waiting = json.loads(await shop.type("backup status --json"))["waiting"]
    assert len(waiting["deletions"]) == waiting["total"] >= count
    await shop.backup()
    said = await shop.extract(_ALL, status=1) + await shop.load()
    for kind in ("from version", "deleted forever", "undeleted as"):
        assert (said.count(kind), shop.extracted().count(kind.encode())) == (LISTED_MAX, LISTED_MAX + 1)
    assert "'order-timed'" in said
    assert said.count("1 more such line; undo/report.txt") == 3


async def test_timers_that_no_backup_holds_are_reported(shop):
    await shop.add(1)
    await shop.backup()
    await shop.add(timers=[timer("a")])
    await shop.client.delete("order-1")
    shop.scavenge()
    assert "timers that no backup holds" in await shop.undo()


_ROLES = {
    "all": "read append delete consume",
    "reader": "read",
    "no-read": "append delete consume",
    "no-append": "read delete consume",
    "no-delete": "read append consume",
    "no-consume": "read append delete ops",
}


@pytest.mark.parametrize("shop", [_ROLES], indirect=True)
async def test_missing_rights_are_refused_before_any_file_is_left(shop, monkeypatch):
    for name in ("order-1", "order-2"):
        await shop.add(1, stream=name, timers=[timer("payment")])
        await shop.client.delete(name)
    await shop.add(2, stream="order-2")
    await shop.backup()
    for user in _ROLES.keys() - {"all"}:
        monkeypatch.setenv("ALLSOURCE_SECRET", shop.tokens[user])
        stream = "order-2" if user == "no-delete" else "order-1"
        assert "access_denied" in await shop.extract(f"--stream {stream}", status=1), user
        assert not shop.extracted()
    monkeypatch.setenv("ALLSOURCE_SECRET", shop.tokens["all"])
    await shop.extract(_ALL)
    for user in _ROLES.keys() - {"all"}:
        monkeypatch.setenv("ALLSOURCE_SECRET", shop.tokens[user])
        assert "access_denied" in await shop.load(status=1), user
        assert await shop.values("order-2") == [2]
    monkeypatch.setenv("ALLSOURCE_SECRET", shop.tokens["all"])
    await shop.load()
    assert (await shop.values(), await shop.values("order-2")) == ([1], [1, 2])


@pytest.mark.parametrize("shop", [{"limited": _ROLES["all"]}], indirect=True)
async def test_a_quota_is_refused_before_any_deletion(shop, monkeypatch):
    for name in ("order-1", "order-{2}"):
        await shop.add(1, 2, stream=name)
        await shop.client.truncate(name, before=2)
    await shop.backup()
    await shop.extract(_ALL)
    monkeypatch.setenv("ALLSOURCE_SECRET", shop.tokens["limited"])
    assert "tag_bytes" in await shop.load(status=1)
    assert "tag_bytes" in await shop.extract(_ALL, status=1)
    assert not shop.extracted()
    await shop.extract("--stream order-1")  # it has no tag
    await shop.load()
    assert (await shop.values(), await shop.values("order-{2}")) == ([1, 2], [2])


@pytest.mark.slow
async def test_the_backups_can_be_in_s3(shop, monkeypatch, tmp_path):
    await shop.add(1)
    await shop.client.delete("order-1")
    with closing(FakeS3()) as s3:
        use_endpoint(monkeypatch, s3.endpoint, tmp_path)
        await shop.type("backup s3://bucket/shop")
        await shop.type("extract s3://bucket/shop --out undo --stream order-1")
    await shop.load()
    assert await shop.values() == [1]


async def test_an_event_that_was_appended_as_erased_is_not_missing(shop):
    blank = Event("", 0, 0, 0, 0, new_event_id(), "Paid", b"", b"", JSON)
    await shop.client.append("order-1", NewEvent.again(blank), timers=[timer("a")])
    await shop.backup()
    await shop.client.delete("order-1")
    await shop.undo()
    assert await shop.values() == [None]


async def test_the_largest_event_comes_back(shop):
    data = bytes(load_settings(shop.old).limits.event_bytes_max)
    await shop.client.append("order-1", NewEvent("Scanned", data, encoding=BINARY))
    await shop.client.delete("order-1")
    assert "original_timestamp" in await shop.undo()
    assert [event.data for event in await shop.events()] == [data]


@pytest.mark.parametrize(
    "options",
    [
        "",
        "--prefix a",
        "--prefix= --since 2020-01-01",
        "--stream a --prefix a",
        "--stream a --expired",
        *(f"--stream a --erased-label={label}" for label in ("", "[]", "[a,b]")),
    ],
)
def test_the_selection_must_be_explicit(options, tmp_path, capsys):
    config = str(Site(tmp_path, capsys).old)
    assert (
        run(["extract", "dest", "--out", str(tmp_path / "undo"), "--config", config, *options.split()]) == 2
    )


@pytest.mark.parametrize("metadata", [b"\xff", b"[1]", b"null", b" ", b'{"a":1,"a":2}'])
def test_metadata_that_is_no_object_gets_no_time(metadata):
    assert with_original_time(Event("s", 1, 0, 1, 0, bytes(16), "T", b"1", metadata, JSON), 100) is None


@pytest.mark.parametrize("streams", [["order-1"], ["order-1", "order-2"]])
async def test_an_interrupted_undo_finishes_after_retention_has_removed_its_first_copies(shop, streams):
    for stream in streams:
        await shop.add(1, 2, 3, 4, stream=stream)
        await shop.client.truncate(stream, before=4)
    await shop.backup()
    await shop.extract(_ALL)
    store = Storing.store

    async def interrupted(self, items):
        await store(self, [each for each in items if each.version < 4])
        raise InvalidRequest("interrupted")

    with patch.object(Storing, "store", interrupted):
        await shop.load(status=1)
    assert await shop.values() == [1, 2, 3]
    await shop.expire(before=7)
    await shop.interrupt_after("import_events")
    await shop.load()  # imports them a third time
    page = await shop.client.read_stream("order-1", from_version=7)
    assert [event.json() for event in page.events] == [3, 4]
    for stream in streams[1:]:
        assert await shop.values(stream) == [1, 2, 3, 4]
