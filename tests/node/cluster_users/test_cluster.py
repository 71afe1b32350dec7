"""The guarantees on users, on nodes that have their own directories and files."""

import asyncio
import json
import shutil
import time

import pytest

from allsource.cli.users_api import UsersApi
from allsource.cli.web import web_of
from allsource.client import ConnectionRefused, InvalidRequest, NewEvent, Unavailable
from allsource.node.admission import watcher
from allsource.node.admission.file import read_users
from allsource.node.users import service
from allsource.storage.model.partition import USERS_STREAM
from tests.node.users import grant, listed, token_of, write_users
from tests.support.user_cluster import FIRST_USERS, UserCluster
from tests.waiting import until

pytestmark = pytest.mark.long

ROOT, SHOP, LEAKED = (token_of(entry["name"]).text for entry in FIRST_USERS)
EVENT = NewEvent.json("T")
OK, UNAUTHORIZED, FORBIDDEN, UNAVAILABLE = 200, 401, 403, 503


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(watcher, "POLL_S", 0.05)
    monkeypatch.setattr(service, "RETRY_S", 0.05)


@pytest.fixture
async def cluster(tmp_path):
    async with UserCluster(tmp_path / "old") as cluster:
        yield cluster


async def test_a_command_through_any_node_changes_all_nodes(cluster, tmp_path):
    (tmp_path / "root.token").write_text(ROOT)
    (tmp_path / "shop.token").write_text(SHOP)

    def through(node, user="root"):
        return "--node", cluster.address(node), "--secret-file", tmp_path / f"{user}.token"

    await cluster.run("namespaces", "add", "bank", "--prefix", "bank-", "--bytes", "1GiB", *through("n2"))
    token, _ = await cluster.run("users", "add", "bank", "--namespace", "bank", *through("n3"))
    assert await cluster.statuses(token) == {OK}
    await cluster.users("limit", "bank", "--connections", "9")
    for node in cluster.running.values():
        assert node.parts.users.named("bank").limits.connections == 9
        assert [each.quota_bytes for each in node.parts.users.now.namespaces] == [1 << 30]
    assert read_users(cluster.directory / "operator.yaml").named("bank")
    shown, _ = await cluster.run("users", "list", "--json", *through("n1"))
    assert [each["user"] for each in json.loads(shown)] == ["root", "shop", "leaked", "bank"]

    await cluster.run("users", "remove", "bank", *through("n1", "shop"), status=1)
    assert await cluster.statuses(token) == {OK}
    async with cluster.client() as client:
        assert USERS_STREAM not in [each.stream for each in await client.list_streams(prefix="$")]
        with pytest.raises(InvalidRequest):
            await client.read_stream(USERS_STREAM)


async def test_a_command_changes_users_whose_file_has_aliases(tmp_path):
    root, shop, leaked = FIRST_USERS
    async with UserCluster(
        tmp_path / "old", size=1, users=(root, leaked, shop | {"grants": leaked["grants"]})
    ) as one:
        assert "*id" in one.file("n1").read_text()
        await one.users("remove", "leaked", "root")
        assert (await one.statuses(LEAKED), await one.statuses(SHOP)) == ({UNAUTHORIZED}, {OK})


async def test_a_repeated_change_of_the_users_acts_once(cluster):
    def api(node):
        return UsersApi(web_of(cluster.settings), [f"127.0.0.1:{cluster.settings.node(node).http_port}"])

    first = (await api("n1").read()).record
    text = first.text.replace("name: shop", "name: store")
    changes = [await api(node).replace(first.revision, text) for node in cluster.running]
    assert len({each.record.revision for each in changes} - {first.revision}) == 1
    await cluster.users("remove", "store")
    assert await api("n2").replace(first.revision, text) is None


async def test_a_node_that_was_down_accepts_no_removed_user(cluster):
    await cluster.stop("n3")
    await cluster.users("remove", "leaked")
    new, _ = await cluster.users("add", "new", "--role", "append")
    assert await cluster.statuses(LEAKED) == {UNAUTHORIZED}

    await cluster.stop()
    await cluster.start("n3")  # alone, it cannot know what it has missed
    assert await cluster.statuses(LEAKED) == await cluster.statuses(new) == {UNAVAILABLE}
    with pytest.raises(Unavailable):
        async with cluster.client_of(LEAKED, timeout_s=0.5) as client:
            await client.read_stream("order-1", consistency="local")
    for path in ("/v1/cluster", "/metrics"):
        assert (await cluster.get("n3", ROOT, path))[0] == OK
    await cluster.users("remove", "shop", status=1)
    assert read_users(cluster.directory / "operator.yaml").named("shop")

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(cluster.start("n1"))
        async with cluster.client_of(new, "n3") as client:
            await client.append("order-1", EVENT)
    await cluster.ready()
    assert await cluster.statuses(LEAKED) == {UNAUTHORIZED}


async def test_a_node_that_loses_its_peers_stops_accepting_users(cluster):
    await cluster.stop("n1", "n2")
    await cluster.until_all(SHOP, UNAVAILABLE)
    await cluster.start("n1")
    await cluster.until_all(SHOP, OK)


async def test_a_changed_file_changes_the_cluster_and_an_old_one_does_not(cluster):
    await cluster.users("remove", "leaked")
    by_hand = token_of("by-hand").text
    write_users(cluster.file("n2"), *FIRST_USERS, listed("by-hand", [grant("read")]))
    await cluster.until_all(by_hand, OK)
    assert await cluster.statuses(LEAKED) == {UNAUTHORIZED}

    await cluster.stop("n3")
    shutil.copy(write_users(cluster.directory / "old.yaml", *FIRST_USERS), cluster.file("n3"))
    await cluster.start("n3")
    await cluster.ready()
    await cluster.users("grant", "shop", "--role", "consume")  # every node has considered its file by now
    assert await cluster.statuses(by_hand) == {OK}
    assert await cluster.statuses(LEAKED) == {UNAUTHORIZED}


async def test_a_node_keeps_a_writable_file_current(tmp_path):
    async with UserCluster(tmp_path / "old", writable=True) as cluster:
        await cluster.users("remove", "leaked")
        assert not any(read_users(cluster.file(node)).named("leaked") for node in cluster.running)
        text = cluster.file("n1").read_text()
        cluster.file("n1").write_text(text.replace("name: shop", "name: store"))
        await until(lambda: read_users(cluster.file("n3")).named("store"))


async def test_a_command_keeps_the_edits_of_a_file_that_no_node_has_read(cluster):
    file = write_users(cluster.directory / "operator.yaml", *FIRST_USERS, listed("draft", [grant("read")]))
    await cluster.users("remove", "leaked")
    assert [user.name for user in read_users(file)] == ["root", "shop", "draft"]
    assert (
        await cluster.statuses(token_of("draft").text) == await cluster.statuses(LEAKED) == {UNAUTHORIZED}
    )


async def test_a_name_that_the_cluster_has_is_not_added_to_a_file_with_edits(cluster):
    await cluster.users("add", "carol", "--role", "read")
    write_users(cluster.directory / "operator.yaml", *FIRST_USERS, listed("draft", [grant("read")]))
    _, said = await cluster.users("add", "carol", "--role", "append", status=2)
    assert "already has" in said


async def test_a_restore_asks_about_an_earlier_file_that_lacks_a_user(cluster, tmp_path):
    write_users(cluster.file("n2"), *FIRST_USERS, listed("by-hand", [grant("read")]))
    await cluster.until_all(token_of("by-hand").text, OK)
    await cluster.run("backup", tmp_path / "backups", "--config", cluster.config)
    restored = UserCluster(tmp_path / "new")
    restore = "restore", tmp_path / "backups", "--into", restored.config
    assert "by-hand" in (await cluster.run(*restore, status=2))[1]
    assert "by-hand" in (await cluster.run(*restore, "--users", "backup"))[1]


async def test_a_command_fails_if_the_nodes_that_it_has_changed_before_are_silent(cluster, monkeypatch):
    await cluster.users("remove", "leaked")
    await cluster.stop()
    monkeypatch.setattr("allsource.cli.users.place.is_loopback", lambda host: False)
    _, said = await cluster.users("remove", "shop", status=1)
    assert "--file-only" in said
    await cluster.users("remove", "shop", "--file-only")
    assert not read_users(cluster.directory / "operator.yaml").named("shop")


async def test_a_token_expires_after_a_warning(cluster, monkeypatch):
    token, _ = await cluster.users("add", "intern", "--role", "read", "--expires", "7d")
    await cluster.users("add", "later", "--role", "read", "--expires", "90d")

    async def warned(secret):
        warnings = json.loads((await cluster.get("n2", secret, "/v1/cluster"))[1])["warnings"]
        return ["intern" in each["message"] for each in warnings if each["kind"] == "token"]

    assert await warned(ROOT) == await warned(token) == [True]
    assert await warned(SHOP) == []
    async with cluster.client_of(token) as client:
        await client.list_streams()
        monkeypatch.setattr(watcher, "_now_us", lambda: round(1e6 * (time.time() + 8 * 86_400)))
        await cluster.until_all(token, UNAUTHORIZED)
        connections = [each for node in cluster.running.values() for each in node.parts.server.connections]
        assert not [each for each in connections if each.hello and each.hello.user and not each.closing]
    with pytest.raises(ConnectionRefused):
        await cluster.client_of(token).open()


@pytest.mark.parametrize("source", ["backup", "checkpoints"])
async def test_a_restore_brings_back_no_removed_user(cluster, tmp_path, source):
    await cluster.users("remove", "leaked")
    new, _ = await cluster.users("add", "new", "--role", "read")
    if source == "backup":
        await cluster.run("backup", tmp_path / "backups", "--config", cluster.config)
        sources = [tmp_path / "backups"]
    else:
        await cluster.run("checkpoint", "monday", "--config", cluster.config)
        sources = list(cluster.directory.glob("n?/checkpoints/monday"))
    await cluster.users("remove", "shop")
    await cluster.stop()

    restored = UserCluster(tmp_path / "new")  # with the first files
    if source == "backup":  # a node has told its checkpoints
        shutil.copy(cluster.directory / "operator.yaml", restored.file("n1"))
    await restored.run("restore", *sources, "--into", restored.config)
    async with restored:
        assert await restored.statuses(LEAKED) == await restored.statuses(SHOP) == {UNAUTHORIZED}
        assert await restored.statuses(new) == {OK}
