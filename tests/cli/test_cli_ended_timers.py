"""Who stores the timer barrier of an erasure, and who does not see it."""

import json
from urllib.request import Request, urlopen

import pytest

from allsource.cli.transfer.exporter import export
from allsource.cli.transfer.stream_state.timers import InputTimers
from allsource.storage.model.partition import DELETIONS
from tests.node.users import grant
from tests.releases.builds import PREVIOUS, build_of
from tests.storage.timer_contract import event, timer

pytestmark = pytest.mark.long


def with_replaced_timer(cluster):
    cluster.db.append("a", event(), timers=[timer("t", labels=["ada"])])
    cluster.db.append("a", [], timers=[timer("t")])
    return cluster


def records(cluster):
    return sum(info.current_version for info in cluster.db.list_streams(prefix=DELETIONS))


def test_a_barrier_needs_the_role_delete(start):
    users = {"reader": [grant("read")], "eraser": [grant("read"), grant("delete", streams="a")]}
    cluster = with_replaced_timer(start(**users))
    for cluster.user, count in (("reader", 0), ("eraser", 1)):
        status, printed = cluster.run("erase", "--label", "ada", "--yes")
        assert (status, records(cluster), "erasure_incomplete" in printed) == (1 - count, count, not count)


def test_an_erasure_over_http_stores_a_barrier_that_a_first_import_omits(start):
    source, target = with_replaced_timer(start()), start()
    for dry_run, count in ((True, 0), (False, 1), (False, 1)):
        body = json.dumps({"labels": ["ada"], "dry_run": dry_run}).encode()
        urlopen(
            Request(f"{source.node.http}/v1/erasures", body, {"Content-Type": "application/json"})
        ).close()
        assert records(source) == count
    assert source.verify() == []
    source.export()
    target.load()
    assert (records(target), len(target.db.timers("a"))) == (0, 1)


@pytest.mark.tooling
def test_the_previous_release_exports_a_cluster_with_a_barrier(start):
    source, target = with_replaced_timer(start()), start()
    assert source.run("erase", "--label", "ada", "--yes")[0] == 0
    options = ("--node", source.node.address, "--secret-file", str(source.file.with_name("key")))
    build_of(PREVIOUS).allsource("export", str(source.file), *options)
    target.load()
    assert (records(target), len(target.db.timers("a"))) == (0, 1)


@pytest.mark.parametrize("options", [(), ("--keep-times",)])
@pytest.mark.parametrize("is_new_file", [False, True])
@pytest.mark.parametrize("how", ["label", "stream", "cancel"])
def test_an_import_stores_a_barrier_when_it_ends_an_erased_timer(start, how, is_new_file, options):
    source, target, empty = start(), start(), start()
    source.db.append("a", event() if how == "label" else [], timers=[timer("t", labels=["ada"])])
    source.export()
    target.load(*options)
    if how == "cancel":
        source.db.append("a", [], cancel_timers=["t"])
    else:
        assert source.run("erase", "--label=ada" if how == "label" else "a", "--yes")[0] == 0
    if is_new_file:
        source.file.unlink()
    source.export()
    for cluster, count in [(target, int(how != "cancel")), (empty, 0)] * 2:
        cluster.load(*options)
        assert (records(cluster), cluster.db.timers("a")) == (count, [])


def copy(source, target, *options):
    source.export(*options)
    target.load()
    return records(target)


def with_copied_timer(source, target):
    source.db.append("a", [event(), event()], timers=[timer("t", labels=["ada"])])
    copy(source, target)
    return source, target


@pytest.mark.parametrize(("partitions", "user"), [(2, ""), (3, "reader")])
def test_the_erasure_of_an_ended_timer_is_imported_once(start, partitions, user):
    source, target = with_copied_timer(start(reader=[grant("read")]), start(partitions))
    source.user = user
    source.db.append("a", [], cancel_timers=["t"])
    assert copy(source, target) == 0
    source.db.erase_by_label(["ada"])
    assert copy(source, target) == 1
    for name in "uv":
        source.db.append("a", [], timers=[timer(name)])
        assert copy(source, target) == 1
        source.file.unlink()


def test_an_imported_truncation_stores_no_barrier(start):
    source, target = with_copied_timer(start(), start())
    source.db.truncate("a", 2)
    source.db.append("a", [], cancel_timers=["t"])
    assert copy(source, target) == 1


def test_a_repeated_import_stores_the_barrier_of_an_interrupted_one(start, monkeypatch):
    async def interrupt(*_):
        raise OSError("interrupted")

    source, target = with_copied_timer(start(), start())
    source.db.erase_by_label(["ada"])
    source.export()
    with monkeypatch.context() as patch:
        patch.setattr(InputTimers, "_set_pending", interrupt)
        assert target.run("import", source.file, "--new-times")[0]
    assert (records(target), target.db.timers("a")) == (0, [])
    assert copy(source, target) == 1


def test_an_erasure_during_an_export_also_applies_after_the_next_run(start, monkeypatch):
    async def then_erase(*arguments, read=export.pending_at):
        found = await read(*arguments)
        await arguments[0].append("a", [], cancel_timers=["t"])
        await arguments[0].erase_by_label(["ada"])
        return found

    source, target = with_copied_timer(start(), start())
    with monkeypatch.context() as patch:
        patch.setattr(export, "pending_at", then_erase)
        before = copy(source, target)
    assert target.db.timers("a")
    assert (copy(source, target), target.db.timers("a")) == (before + 1, [])


def test_an_older_file_does_not_cancel_a_timer_that_undelete_has_set(start):
    source, target = start(), start()
    source.add("a", 1)
    source.export()
    source.db.delete("a")
    source.export()
    older = source.lines()
    source.db.append("a", [], timers=[timer("t")])
    source.export()
    target.load("--undelete")
    target.db.append("a", [], timers=[timer("own")])
    source.write(older)
    target.load()
    assert (target.state("a"), [each.name for each in target.db.timers("a")]) == (1, ["t"])
