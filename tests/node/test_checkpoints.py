"""`/v1/checkpoints`: what a node copies, which requests it rejects, and how it responds."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import structlog
from yarl import URL

from allsource import RocksDBEventStreamRepository
from allsource.cli.admin import AdminError
from allsource.cli.recovery import checkpoint as command
from allsource.config.schema import Limits, StorageSettings
from allsource.node.checkpoints import Checkpoints
from allsource.node.running import start_node
from allsource.storage.files import checkpoint
from allsource.storage.files.directory import CHECKPOINTS, take_lock
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.errors import CheckpointsUnsupported, DiskFull, ForeignDirectory
from allsource.storage.postgres.driver import NO_CHECKPOINTS
from allsource.storage.rocksdb import checkpoint as rocksdb_checkpoint
from tests.support.nodes import Nodes, settings_in
from tests.waiting import block_calls, until

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _quiet() -> None:
    """Discard the nodes' logs: pytest closes its capture before the last node stops."""
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())


async def started(directory: Path, **others: Any) -> Nodes:
    nodes = Nodes(settings_in(directory, 1, **others))
    await nodes.start()
    await nodes.ready()
    return nodes


@pytest.fixture
async def one(tmp_path: Path) -> AsyncIterator[Nodes]:
    """A node whose heartbeats store the commit indexes only once a minute."""
    nodes = await started(tmp_path, heartbeat_interval_ms=60_000, suspicion_timeout_ms=300_000)
    yield nodes
    await nodes.stop()


async def append(nodes: Nodes, stream: str = "s") -> None:
    body = {"expected_version": "any", "events": [{"type": "T", "data": 1}]}
    assert (await nodes.http("n1", f"/v1/streams/{stream}/events", body))[0] == 201


async def make(nodes: Nodes, name: Any) -> tuple[int, Any]:
    return await nodes.http("n1", "/v1/checkpoints", {"name": name})


async def count(path: Path, stream: str = "s") -> int:
    async with RocksDBEventStreamRepository(path, restore=True) as events:
        return len(await events.read_stream(stream))


async def test_a_checkpoint_holds_every_acknowledged_event(one: Nodes, tmp_path: Path) -> None:
    for _ in range(5):
        await append(one)
    status, facts = await make(one, "first")
    assert status == 201
    place = tmp_path / "n1" / CHECKPOINTS / "first"
    assert (facts["name"], facts["node"], facts["path"]) == ("first", "n1", str(place))
    assert facts["taken"]
    assert facts["size_bytes"] > 10_000
    await append(one)
    assert (await make(one, "second"))[0] == 201
    assert await count(place) == 5
    assert await count(place.with_name("second")) == 6
    await append(one)  # the node keeps serving


async def test_checkpoints_are_listed(one: Nodes, tmp_path: Path) -> None:
    assert await one.http("n1", "/v1/checkpoints") == (200, {"node": "n1", "checkpoints": []})
    await append(one)
    made = [(await make(one, name))[1] for name in ("b", "a")]
    status, listed = await one.http("n1", "/v1/checkpoints")
    assert (status, listed["checkpoints"]) == (200, made[::-1])
    assert await count(tmp_path / "n1" / CHECKPOINTS / "a") == 1
    listed = (await one.http("n1", "/v1/checkpoints"))[1]["checkpoints"]
    assert [(info["name"], info["taken"] is None) for info in listed] == [("a", True), ("b", False)]


async def test_a_name_can_be_used_only_once(one: Nodes) -> None:
    assert (await make(one, "x"))[0] == 201
    status, refusal = await make(one, "x")
    assert (status, refusal["error"], refusal["definite"]) == (409, "checkpoint_exists", True)
    assert len((await one.http("n1", "/v1/checkpoints"))[1]["checkpoints"]) == 1


@pytest.mark.parametrize("name", ["", ".hidden", "..", "../../outside", "/tmp/x", "a b", "x" * 65, 5, None])
async def test_bad_names(one: Nodes, tmp_path: Path, name: Any) -> None:
    status, refusal = await make(one, name)
    assert (status, refusal["error"]) == (400, "invalid")
    assert not (tmp_path / "n1" / CHECKPOINTS).exists()


@pytest.mark.parametrize("body", [{"path": "/tmp/x"}, {"name": "x", "path": "/tmp/x"}, ["x"], "x"])
async def test_invalid_request_bodies(one: Nodes, body: Any) -> None:
    assert (await one.http("n1", "/v1/checkpoints", body))[0] == 400


async def test_only_one_checkpoint_runs_at_a_time(one: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    begun, go_on = block_calls(monkeypatch, rocksdb_checkpoint, "sync_files")
    first = asyncio.create_task(make(one, "first"))
    await until(begun.is_set)
    status, refusal = await make(one, "second")
    assert (status, refusal["error"], refusal["definite"]) == (503, "overloaded", True)
    await append(one)  # the node serves meanwhile
    go_on.set()
    assert (await first)[0] == 201


async def test_a_disk_that_is_nearly_full(one: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rocksdb_checkpoint, "free_bytes", lambda path: 1 << 20)
    status, refusal = await make(one, "x")
    assert (status, refusal["error"], refusal["definite"]) == (503, "disk_full", True)
    assert (await one.http("n1", "/v1/checkpoints"))[1]["checkpoints"] == []


async def test_a_log_that_cannot_be_written(one: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """The commit indexes cannot be stored either, so the checkpoint would be incomplete."""
    await append(one)
    node = one.running["n1"]
    storage, member = node.parts.storage, node.parts.participation.member
    assert member is not None

    def full(writes: object) -> None:
        raise DiskFull("full")

    with monkeypatch.context() as patch:
        patch.setattr(storage, "write", full)
        status, refusal = await make(one, "x")
        assert (status, refusal["error"]) == (503, "disk_full")
    assert (await one.http("n1", "/v1/checkpoints"))[1]["checkpoints"] == []
    await until(lambda: member.replica.stuck is None)
    assert (await make(one, "x"))[0] == 201


async def test_an_error_says_what_to_do(one: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(checkpoint.os, "link", refuse)
    status, refusal = await make(one, "x")
    assert (status, refusal["error"], refusal["definite"]) == (500, "checkpoint_failed", True)
    assert "Permission denied; choose a directory" in refusal["message"]


async def test_another_backend_has_no_checkpoints(tmp_path: Path) -> None:
    nodes = Nodes(replace(settings_in(tmp_path, 1), storage=StorageSettings(backend="memory")))
    await nodes.start()
    try:
        for answer in (await make(nodes, "x"), await nodes.http("n1", "/v1/checkpoints")):
            assert (answer[0], answer[1]["error"]) == (501, "not_supported")
            assert "only in memory" in answer[1]["message"]
    finally:
        await nodes.stop()


async def test_postgres_uses_its_own_backup_tools(tmp_path: Path) -> None:
    class Server(MemoryStorage):
        no_checkpoints = NO_CHECKPOINTS

    checkpoints = Checkpoints(Server(), "n1", tmp_path, lambda: None, 9)
    with pytest.raises(CheckpointsUnsupported, match="use pg_dump"):
        await checkpoints.make("x")


async def test_a_node_does_not_start_from_a_checkpoint(one: Nodes, tmp_path: Path) -> None:
    await append(one)
    assert (await make(one, "x"))[0] == 201
    await one.stop("n1")
    store, copy = tmp_path / "n1", tmp_path / "n1" / CHECKPOINTS / "x"
    copy.rename(tmp_path / "copy")
    store.rename(tmp_path / "old")
    (tmp_path / "copy").rename(store)
    with pytest.raises(ForeignDirectory, match=r"is a checkpoint of node 'n1'.*lose acknowledged events"):
        await start_node(one.settings, "n1", structlog.get_logger())
    assert await count(store) == 1


async def test_before_the_cluster_has_formed(tmp_path: Path) -> None:
    nodes = Nodes(settings_in(tmp_path, 3))
    await nodes.start("n1")
    try:
        assert (await make(nodes, "x"))[0] == 201
    finally:
        await nodes.stop()


async def test_a_caller_that_disconnects_does_not_abort_the_checkpoint(
    one: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, go_on = block_calls(monkeypatch, rocksdb_checkpoint, "sync_files")
    node = one.settings.node("n1")
    async with aiohttp.ClientSession() as session:
        url = f"http://127.0.0.1:{node.http_port}/v1/checkpoints"
        asking = asyncio.create_task(session.post(url, json={"name": "x"}))  # type: ignore[arg-type]
        await until(begun.is_set)
        asking.cancel()
    go_on.set()
    await one.stop("n1")
    assert await count_of_streams(Path(node.data_dir) / CHECKPOINTS / "x") == 0


async def count_of_streams(path: Path) -> int:
    async with RocksDBEventStreamRepository(path, restore=True) as events:
        return await events.count_streams()


async def test_checkpoints_are_bounded_in_number_and_removable(tmp_path: Path) -> None:
    nodes = await started(tmp_path, limits=Limits(checkpoints_max=2))
    try:
        await append(nodes)
        assert [(await make(nodes, name))[0] for name in ("a", "b")] == [201, 201]
        status, answer = await make(nodes, "c")
        assert (status, answer["error"], answer["limit"]) == (409, "too_many_checkpoints", 2)
        status, answer = await remove(nodes, "a")
        assert (status, answer["name"], answer["node"]) == (200, "a", "n1")
        assert sorted(path.name for path in (tmp_path / "n1" / CHECKPOINTS).iterdir()) == ["b"]
        assert (await make(nodes, "c"))[0] == 201
        assert (await remove(nodes, "a"))[0] == 404
        for name in ("..", ".hidden", "a%2Fb", "x" * 65):
            assert (await remove(nodes, name))[0] in (400, 404)
    finally:
        await nodes.stop()


async def test_a_used_checkpoint_or_another_directory_is_not_removed(one: Nodes, tmp_path: Path) -> None:
    await append(one)
    await make(one, "copy")
    place = tmp_path / "n1" / CHECKPOINTS / "copy"
    assert await count(place) == 1  # now it is a repository, and may have events of its own
    status, answer = await remove(one, "copy")
    assert (status, answer["error"]) == (500, "checkpoint_failed")
    assert "restored as a repository" in answer["message"]
    (place.parent / "other").mkdir()
    (place.parent / "other" / "thesis.txt").write_text("not ours")
    (place.parent / "link").symlink_to(place)
    for name, expected in (("other", 500), ("link", 404)):
        assert (await remove(one, name))[0] == expected
    await make(one, "used")
    lock = take_lock(place.parent / "used")
    status, answer = await remove(one, "used")
    os.close(lock)
    assert (status, "in use" in answer["message"]) == (500, True)
    assert sorted(path.name for path in place.parent.iterdir()) == ["copy", "link", "other", "used"]
    assert (await remove(one, "used"))[0] == 200


async def remove(nodes: Nodes, name: str) -> tuple[int, Any]:
    url = f"http://127.0.0.1:{nodes.settings.node('n1').http_port}/v1/checkpoints/{name}"
    async with aiohttp.ClientSession() as session, session.delete(URL(url, encoded=True)) as answer:
        return answer.status, await answer.json()


async def test_a_node_with_many_files_leads_nothing_while_it_links_them(tmp_path, monkeypatch) -> None:
    def leads(status: dict[str, Any]) -> bool:
        return any(partition["owner"] == "n1" for partition in status["partitions"])

    linking, may_link, link = threading.Event(), threading.Event(), rocksdb_checkpoint._link_files
    monkeypatch.setattr("allsource.node.checkpoints.MANY_FILES", 1)
    monkeypatch.setattr(
        rocksdb_checkpoint, "_link_files", lambda *args: (linking.set(), may_link.wait(), link(*args))
    )
    nodes = Nodes(settings_in(tmp_path, 3, suspicion_timeout_ms=5000))
    await nodes.start()
    try:
        await nodes.ready()
        await nodes.shows("n1", leads)
        made = asyncio.create_task(make(nodes, "large"))
        await until(linking.is_set)
        assert not leads((await nodes.http("n1", "/v1/cluster"))[1])
        may_link.set()
        assert (await made)[0] == 201
        await nodes.shows("n1", leads)
    finally:
        may_link.set()
        await nodes.stop()


@pytest.mark.parametrize(("name", "remove"), [(None, False), ("a", False), ("a", True)])
@pytest.mark.parametrize("end", ["done", "silent", "hangs"])
async def test_the_command_waits_while_the_node_responds(monkeypatch, name, remove, end) -> None:
    class Admin:
        probes = 0

        async def request_json(self, method, address, path, body, limit):
            if path != "/v1/cluster":
                assert limit.total is None
                await until(lambda: end == "done" and self.probes > 3)
                return {"node": "n1"}
            self.probes += 1
            if end == "silent":
                raise AdminError("no_answer", end)
            return {"node": "n1", "nodes": [{"id": "n1", "disk_hangs": end == "hangs"}]}

    monkeypatch.setattr(command, "PROBE_EVERY_S", 0)
    sent = command._Request(name, remove).send(Admin(), "n1")
    if end == "done":
        assert await sent == {"node": "n1"}
    else:
        with pytest.raises(AdminError, match=end):
            await sent
