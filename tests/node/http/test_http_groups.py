"""The routes for consumer groups, on a real node with real consumers."""

import asyncio
import sqlite3
from datetime import datetime
from urllib.parse import quote

import aiohttp
import pytest

from allsource.client import Backoff, HandlerFailed, NewEvent, SqliteTable
from allsource.client.consuming import consumer
from allsource.cluster.consumer_groups import coordinator
from allsource.common.groups import parked_index as parked
from allsource.node.http.groups import routes
from allsource.node.http.groups.store import ServiceStore
from allsource.storage.model.errors import NoOwner
from allsource.storage.model.stream_names import groups
from tests.node.users import grant, listed, token_of, write_users
from tests.support.consumers import Running
from tests.waiting import DEADLINE_S, until

pytestmark = pytest.mark.long

PARTITIONS = 4
USERS = {
    "operator": [grant("ops")],
    "biller": [grant("consume", groups="billing"), grant("consume", groups="never-started")],
    "importer": [grant("consume", groups="import:*"), grant("consume", groups="a/mark*")],
    "reader": [grant("read")],
    "support": [grant("read", streams="s"), grant("consume", groups="billing")],
}


class Api:
    def __init__(self, http):
        self._http = http

    async def ask(self, method, path, body=None, user=None, **params):
        headers = {"Authorization": f"Bearer {token_of(user).text}"} if user else {}
        url = f"/v1/groups{path}"
        async with self._http.request(method, url, json=body, params=params, headers=headers) as answer:
            return answer.status, await answer.json()

    async def get(self, path="", **params):
        status, body = await self.ask("GET", path, **params)
        assert status == 200, body
        return body

    async def post(self, path, body=None, **params):
        status, body = await self.ask("POST", path, body, **params)
        assert status == 200, body
        return body

    async def names(self, **params):
        return [one["group"] for one in (await self.get(**params))["groups"]]

    async def until(self, path, **wanted):
        async with asyncio.timeout(DEADLINE_S):
            while True:
                _, found = await self.ask("GET", path)
                if all(found.get(key) == value for key, value in wanted.items()):
                    return found
                await asyncio.sleep(0.01)


@pytest.fixture
def node(servers, tmp_path, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 100_000)
    users = write_users(tmp_path / "users.yaml", *(listed(*one) for one in USERS.items()))
    with servers.in_thread(partitions=PARTITIONS, users_file=users) as node:
        yield node


@pytest.fixture
async def api(node):
    headers = {"Authorization": f"Bearer {node.secret}", "X-Request-Timeout": "60s"}
    async with aiohttp.ClientSession(node.http, headers=headers) as http:
        yield Api(http)


async def create(client, *names):
    for name in names:
        await client.append(groups.stream_of_group(name), NewEvent.json(groups.CREATED))


def member(client, broken, handled, **options):
    @client.consumer("g", prefix="s", retry=Backoff(1), **options)
    async def handle(event, context):
        if event.json() in broken:
            raise ValueError("not today")
        handled.append(event.json())

    return handle


def link(position, kind=groups.PARKED):
    facts = (
        {"version": position, "type": "T", "attempts": 1, "error": "no"} if kind == groups.PARKED else {}
    )
    return NewEvent.json(kind, {"position": position, "stream": "s", **facts})


async def test_a_stream_is_shown_with_the_groups_that_the_user_may_see(api, client):
    async def ask(stream, user=None, **params):
        return await api.ask("GET", f"/../streams/{stream}/groups", user=user, **params)

    await create(client, "billing", "g")
    await client.append("t", NewEvent.json("T"))
    place = await client.append("s", [NewEvent.json("T"), NewEvent.json("T")])
    await client.append(groups.parked_stream("g", place.partition, PARTITIONS), link(2))
    await client.group("g").skip(place.partition, place.first_position + 1)
    billing, g = (await ask("s"))[1]["groups"]
    assert billing.items() >= {"status": "waiting", "waits_for": "member", "error": None}.items()
    assert g.items() >= {"status": "parked", "handled_version": 1, "parked": 1, "error": "no"}.items()
    assert (billing["skipped_versions"], g["skipped_versions"]) == (None, [1, 2])
    assert (await ask("s", limit=1))[1] == {"next_after": "billing", "groups": [billing]}
    assert (await ask("s", after="billing"))[1] == {"next_after": None, "groups": [g]}
    assert (await ask("s", "support"))[1]["groups"] == [billing]
    denied = [("t", "support"), ("s", "reader"), ("s", "operator"), ("s", "importer")]
    assert [(await ask(*each))[0] for each in denied] == [403] * 4
    assert (await ask("missing"))[0] == 404
    await client.group("g").discard("s")
    standing = await client.group("g").standing("s")
    assert (standing.status, standing.parked, standing.discarded) == ("handled", 0, 1)
    assert (await client.group("g").state()).parked == 0


async def test_an_ordered_group_is_shown_with_its_prefixes(api, client):
    async def ignore(event, context): ...

    await client.append("s", NewEvent.json("T"))
    async with Running() as running:
        running.start(client.consumer("g", prefix=["s", "t"], ordered=True)(ignore))
        shown = await api.until("/g", status="running", ordered=True, lag=0)
    assert shown["filter"]["prefixes"] == ["s", "t"]


@pytest.mark.parametrize("consistency", ["linearizable", "local"])
async def test_a_group_is_shown_as_the_client_sees_it_and_skip_gets_past_its_failure(
    api, client, consistency
):
    place = await client.append("s", [NewEvent.json("T", number) for number in range(3)])
    handled = []
    with pytest.raises(HandlerFailed):
        await member(client, {1}, handled).run()
    state, shown = await client.group("g").state(), await api.get("/g", consistency=consistency)
    assert (shown["status"], shown["members"], shown["lag"]) == ("stopped", [], state.lag)
    assert [(one["position"], one["newest"], one["lag"]) for one in shown["partitions"]] == [
        (one.position, one.newest, one.lag) for one in state.partitions
    ]
    [failure] = shown["failures"]
    failed = {"partition": place.partition, "position": place.first_position + 1}
    assert failure.items() >= {**failed, "stream": "s", "error": state.last_error}.items()
    assert "not today" in shown["last_error"]
    assert shown["stuck"]
    [summary] = (await api.get(consistency=consistency))["groups"]
    assert min(summary.pop("oldest_unhandled_age_s"), shown.pop("oldest_unhandled_age_s")) >= 0
    assert summary == {key: shown[key] for key in shown.keys() - {"partitions", "failures"}}

    assert (await api.post("/g/skip", failed))["skipped"] >= 1
    assert (await api.post("/g/skip", failed))["skipped"] == 0
    async with Running() as running:
        running.start(member(client, {1}, handled))
        await until(lambda: 2 in handled)
        shown = await api.until("/g", status="running", lag=0, last_error=None, stuck=False)
        assert shown["members"] == list((await client.group("g").state()).members)


async def test_pause_holds_events_back_until_resume(api, client):
    handled = []
    async with Running() as running:
        running.start(member(client, (), handled))
        await api.until("/g", status="running")
        paused = await api.post("/g/pause")
        assert paused == {"group": "g", "paused": True, "confirmed": True, "unconfirmed": []}
        await client.append("s", NewEvent.json("T", 1))
        await api.until("/g", status="paused", members=[])
        assert (await api.get("/g"))["lag"] > 0
        assert handled == []
        assert await api.post("/g/resume", {}) == {"group": "g", "paused": False}
        await until(lambda: handled == [1])


async def test_a_pause_names_the_members_that_have_not_responded_within_its_wait(api, client, monkeypatch):
    monkeypatch.setattr(coordinator, "SESSION_US", 600_000_000)
    await client._beat("g", "silent")
    await create(client, "g")
    monkeypatch.setattr(routes, "PAUSE_WAIT", "50ms")
    assert (await api.ask("POST", "/g/pause"))[0] == 504
    paused = await api.post("/g/pause", wait="0")
    assert paused == {"group": "g", "paused": True, "confirmed": False, "unconfirmed": []}
    async with asyncio.timeout(60):
        while not paused["unconfirmed"]:  # on a busy machine, the wait can end before the first response
            paused = await api.post("/g/pause", wait="200ms")
    assert paused == {"group": "g", "paused": True, "confirmed": False, "unconfirmed": ["silent"]}


async def test_parked_events_are_paged_and_replayed(api, client):
    broken, handled = set(range(9)), []
    for number in range(12):
        await client.append(f"s{number % 9}", NewEvent.json("T", number))
    async with Running() as running:
        running.start(member(client, broken, handled, poison="park"))
        await api.until("/g", parked=12)
        pages = [await api.get("/g/parked", limit=4)]
        while after := pages[-1]["next_after"]:
            pages.append(await api.get("/g/parked", limit=4, after=after))
        assert [len(page["events"]) for page in pages] == [4, 4, 4]
        events = [event for page in pages for event in page["events"]]
        times = [datetime.fromisoformat(event.pop("time")) for event in events]
        assert events == [event._asdict() for event in await client.group("g").parked()]
        for event, parked_at in zip(events, times, strict=True):
            links = client.stream(groups.parked_stream("g", event["partition"], PARTITIONS))
            stamps = {link.json()["position"]: link.timestamp async for link in links}
            assert parked_at == stamps[event["position"]]

        broken.clear()
        assert (await api.post("/g/replay", {"stream": "s0"}))["events"] == 2
        await api.until("/g", parked=10)
        assert handled == [0, 9]
        assert (await api.post("/g/replay", {}))["events"] == 10
        await api.until("/g", parked=0)
        assert sorted(handled) == list(range(12))


async def test_a_repeated_discard_gives_up_one_event(api, client):
    handled = []
    await client.append("s", [NewEvent.json("T", number) for number in range(3)])
    async with Running() as running:
        running.start(member(client, {0, 1}, handled, poison="park"))
        await api.until("/g", parked=3)
        first = await api.post("/g/discard", {"stream": "s", "version": 1})
        assert await api.post("/g/discard", {"stream": "s", "version": 1}) == first
        await api.until("/g", parked=2)
        second = await api.post("/g/discard", {"stream": "s", "version": 2})
        await api.until("/g", parked=0)
    assert handled == [2]
    page = await api.get("/g/discarded", limit=1)
    assert page["events"] == [first]
    assert await api.get("/g/discarded", after=page["next_after"]) == {
        "next_after": None,
        "events": [second],
    }


async def test_a_writer_waits_for_its_append(api, client):
    handled, keys = [], ("partition", "first_position", "last_position", "token")
    appends = [await client.append(f"s{number}", NewEvent.json("T", number)) for number in range(2)]
    good, bad = [{key: getattr(append, key) for key in keys} for append in appends]
    async with Running() as running:
        running.start(consumer := member(client, {1}, handled, poison="park"))
        await until(lambda: consumer.partitions)
        await api.post("/g/wait", good, wait="60s")
        assert handled == [0]
        status, refused = await api.ask("POST", "/g/wait", bad, wait="60s")
        assert (status, refused["reason"], refused["stream"]) == (409, "parked", "s1")
    late = await client.append("s0", NewEvent.json("T", 2))
    body = {key: getattr(late, key) for key in keys}
    status, refused = await api.ask("POST", "/g/wait", body, wait="50ms")
    assert (status, refused["error"]) == (503, "wait_timeout")


async def test_skip_and_replay_reach_a_group_with_a_table(api, client):
    db, broken, applied = sqlite3.connect(":memory:"), {1, 3}, []
    table = SqliteTable(db)

    async def handle(event, context):
        if event.json() in broken:
            raise ValueError("not today")
        with db:
            table.advance(context)
        applied.append(event.json())

    await client.append("s", [NewEvent.json("T", number) for number in range(5)])
    with pytest.raises(HandlerFailed):
        await client.consumer("g", table=table, retry=Backoff(1))(handle).run()
    [failure] = (await api.get("/g"))["failures"]
    await api.post("/g/skip", {key: failure[key] for key in ("partition", "position")})
    async with Running() as running:
        running.start(client.consumer("g", table=table, retry=Backoff(1), poison="park")(handle))
        await api.until("/g", parked=2)
        assert applied == [0, 2]
        broken.clear()
        await api.post("/g/replay", {})
        await api.until("/g", parked=0, lag=0)
    assert applied == [0, 2, 3, 4]
    db.close()


async def test_the_list_is_paged_and_leaves_out_deleted_groups(api, client, monkeypatch):
    monkeypatch.setattr(routes, "STREAMS_MAX", 3)
    names = ["a", "a-b", "a0", "b", "c", "d", "é" * 32]
    await create(client, *names)
    for name in ("b", "c"):
        await client.group(name).delete()
    first = await api.get(limit=3)
    assert ([one["group"] for one in first["groups"]], first["next_after"]) == (names[:3], "a0")
    assert await api.names(after="a0") == names[5:]
    assert (await api.get(after="a0", limit=2))["next_after"] is None
    assert await api.names(prefix="a", after="a") == ["a-b", "a0"]
    assert await api.names(prefix="é" * 32) == names[6:]
    assert await api.names(prefix="é" * 64) == await api.names(prefix="a/") == []
    assert await api.names(after="d" * 128) == names[6:]


@pytest.mark.parametrize("name", ["..", "-", "parked", "a b?c#d%2F+}", "<b>ü"])
async def test_any_name_works(api, client, name):
    await create(client, name)
    assert await api.names() == [name]
    await api.post("/-/pause", id=name)
    assert (await api.get("/-", id=name))["status"] == "paused"
    if name != "..":
        assert (await api.get("/" + quote(name, safe="")))["group"] == name


async def test_an_unknown_or_deleted_group_is_not_found_and_not_created(api, client):
    await create(client, "deleted")
    await client.group("deleted").delete()
    bodies = {"pause": None, "resume": None, "replay": {}, "skip": {"partition": 0, "position": 1}}
    for name in ("unknown", "deleted"):
        answers = [await api.ask("POST", f"/{name}/{action}", body) for action, body in bodies.items()]
        answers += [await api.ask("GET", f"/{name}{path}") for path in ("", "/parked")]
        assert {(status, body["error"]) for status, body in answers} == {(404, "not_found")}
    assert await api.names() == []


async def test_invalid_requests_change_nothing(api, client):
    await create(client, "g")
    before = await api.get("/g")
    for path, body in [
        ("/g/pause", {"for": "1h"}),
        ("/a%2Fb/pause", None),
        ("/g/replay", None),
        ("/g/replay", {"stream": ""}),
        ("/g/replay", {"stream": None}),
        ("/g/replay", {"streams": ["s"]}),
        ("/g/skip", {"partition": 0}),
        ("/g/skip", {"partition": True, "position": 1}),
        ("/g/skip", {"partition": PARTITIONS, "position": 1}),
        ("/g/skip", {"partition": 0, "position": 0}),
        ("/g/skip", {"partition": 0, "position": 100}),
    ]:
        status, answer = await api.ask("POST", path, body)
        assert (status, answer["error"]) == (400, "invalid"), (path, body)
    assert await api.get("/g") == before


async def test_a_user_sees_and_changes_only_what_is_granted(api, client):
    names = ["billing", "billing2", "import:a", "import:b"]
    await create(client, *names)
    assert await api.names(user="operator") == names
    assert await api.names(user="biller") == ["billing"]
    assert (
        await api.names(user="biller", after="billing") == await api.names(user="biller", prefix="i") == []
    )
    assert await api.names(user="importer") == names[2:]
    assert await api.names(user="importer", prefix="import:b") == names[3:]
    for user, method, path in [
        ("reader", "GET", ""),
        ("biller", "GET", "/billing2"),
        ("biller", "GET", "/unknown"),
        ("biller", "GET", "/billing2/parked"),
        ("biller", "POST", "/billing2/pause"),
        ("operator", "POST", "/billing/pause"),
    ]:
        status, body = await api.ask(method, path, user=user)
        assert (status, body["error"]) == (403, "access_denied"), (user, path)
    await api.post("/billing/pause", user="biller")
    assert [one["group"] for one in (await api.get())["groups"] if one["status"] == "paused"] == ["billing"]


async def test_a_skip_that_fails_after_its_first_write_is_not_definite(api, client, monkeypatch):
    await create(client, "g")
    place = await client.append("s", NewEvent.json("T"))

    async def without_a_leader(*_):
        raise NoOwner("no leader")

    monkeypatch.setattr(ServiceStore, "append", without_a_leader)
    assert (await api.ask("POST", "/g/pause"))[0] == 503
    status, body = await api.ask("POST", "/g/skip", {"partition": place.partition, "position": 1})
    assert (status, body["definite"]) == (504, False)


async def test_malformed_records_do_not_hide_a_group(api, client):
    await create(client, "g")
    failure = {"partition": PARTITIONS, "position": 1, "stream": "s", "error": "no", "generation": 1}
    await client.append(
        groups.failures_stream("g"), [NewEvent.json(groups.FAILED, one) for one in (1, failure)]
    )
    links = [
        link(1),
        link(2**70),
        NewEvent.json(groups.PARKED, {"position": 2}),
        NewEvent.json(groups.REPLAYED),
    ]
    await client.append(groups.parked_stream("g", 0, PARTITIONS), links)
    [shown] = (await api.get())["groups"]
    assert (shown["parked"], shown["last_error"]) == (1, None)


async def test_a_poll_reads_only_new_links(api, client, monkeypatch):
    applied, apply_link = [], parked.apply_link
    monkeypatch.setattr(parked, "apply_link", lambda *given: (applied.append(given), apply_link(*given)))
    await create(client, "g")
    stream = groups.parked_stream("g", 2, PARTITIONS)
    await client.append(stream, [link(position) for position in range(1, 501)])
    assert [one["parked"] for one in (await api.get("/g"))["partitions"]] == [0, 0, 500, 0]
    await client.append(stream, link(7, groups.REPLAYED))
    assert [(await api.get("/g"))["parked"] for _ in range(2)] == [499, 499]
    assert len(applied) == 501

    monkeypatch.setattr(parked, "POSITIONS_MAX", 100)
    assert [(await api.get("/g"))["parked"] for _ in range(2)] == [499, 499]
    assert len(applied) == 2 * 501, "the positions were too many to keep"
    await client.append(stream, [NewEvent.json(groups.DELETED, {}), link(3)])
    assert [event["position"] for event in (await api.get("/g/parked"))["events"]] == [3]


async def test_positions_of_another_history_are_discarded(api, client, monkeypatch):
    await create(client, "g", "restored")
    await client.append(groups.parked_stream("g", 0, PARTITIONS), [link(1), link(2)])
    other = groups.parked_stream("restored", 0, PARTITIONS)
    await client.append(other, [link(5), link(5, groups.REPLAYED), link(6)])
    assert (await api.get("/g"))["parked"] == 2

    read = ServiceStore.read_stream

    def from_the_other_history(store, stream, **options):
        return read(
            store, other if stream == groups.parked_stream("g", 0, PARTITIONS) else stream, **options
        )

    monkeypatch.setattr(ServiceStore, "read_stream", from_the_other_history)
    assert [event["position"] for event in (await api.get("/g/parked"))["events"]] == [6]
