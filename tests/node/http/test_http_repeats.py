"""Every writing route behind a proxy that delivers each request twice."""

import asyncio
import json
import re
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import count
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer, make_mocked_request

from allsource.client import NewEvent
from allsource.client.consuming import consumer
from allsource.cluster.consumer_groups import coordinator
from allsource.cluster.membership.changes import leave
from allsource.cluster.protocol.requests import ClusterView
from allsource.config.admin_key import signed_headers
from allsource.node.admission.authorization import refusal
from allsource.node.admission.grants import Grant
from allsource.node.admission.users import User
from allsource.node.http import batches, receipts, repeats
from allsource.node.http.callers import Caller
from allsource.node.http.groups import joins
from allsource.node.http.guards import preflight_response
from allsource.node.http.identity import Identity
from allsource.node.http.submission import ServiceRoutes
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.appends.priority import Priority, priority_of
from allsource.storage.model.appends.receipts import Outcome, Receipt, ReceiptKey
from allsource.storage.model.entry import Mark
from allsource.storage.model.partition import RECEIPT_MARKS, partition_of
from allsource.storage.model.stream_names import groups
from tests.support import cluster_routes, http_app
from tests.support.doubling_proxy import doubling_proxy
from tests.support.typescript import CLIENT
from tests.waiting import DEADLINE_S

PARTITIONS = 2
EVENT = {"type": "T", "data": 1}
TIMER = {"name": "t", "delay_ms": 10**9, "event": EVENT}
_names = count()


class Scene:
    """A stream and a group of one test, with requests to the node and through the proxy."""

    def __init__(self, node, client, http, proxy):
        self.node, self.client, self.http, self.proxy = node, client, http, proxy
        self.name = f"s{next(_names)}-"
        self.stream, self.group = f"/v1/streams/{self.name}", f"/v1/groups/{self.name}"
        self.partition = partition_of(self.name, PARTITIONS)

    async def ask(self, method, path, body=None, headers=None):
        async with self.http.request(method, self.node.http + path, json=body, headers=headers) as response:
            assert response.ok, await response.text()
            return await response.json()

    async def twice(self, method, path, body=None, headers=None):
        """Both copies succeed with one response, which this returns."""
        headers = {"Idempotency-Key": str(uuid4()), **(headers or {})}
        async with self.http.request(method, self.proxy.url + path, json=body, headers=headers):
            pass
        first, second = (_said(*response) for response in self.proxy.responses)
        assert first == second
        self.first = first
        return first

    async def late(self):
        """A third copy of the last request gets the same response, and writes nothing."""
        before = await self.ends()
        assert _said(*await self.proxy.deliver(self.proxy.requests[-1], self.node.http)) == self.first
        assert await self.ends() == before

    async def ends(self):
        return [
            (await self.client.read_partition(each, limit=1)).last_position for each in range(PARTITIONS)
        ]

    async def append(self, events=1, **more):
        await self.ask("POST", f"{self.stream}/events", {"events": [EVENT] * events, **more})

    async def data(self):
        return [event["data"] for event in (await self.ask("GET", f"{self.stream}/events"))["events"]]

    async def timers(self):
        return (await self.ask("GET", f"{self.stream}/timers"))["timers"]

    async def park(self, *positions):
        """Create the group, with these events parked."""
        await self.client.append(groups.stream_of_group(self.name), NewEvent.json(groups.CREATED))
        for position in positions:
            link = {"position": position, "version": position, "stream": self.name, "type": "T"}
            await self.client.append(
                groups.parked_stream(self.name, self.partition, PARTITIONS),
                NewEvent.json(groups.PARKED, {**link, "attempts": 1, "error": "no"}),
            )


def _said(status, body):
    """A successful response, without the statuses that tell a stored append from its copy."""
    assert status < 300, body
    return json.loads(body.replace(b'"status":201', b'"status":200'))


Check = Callable[[Scene], Awaitable[None]]
ON_ANY_NODE: dict[Check, tuple[str, ...]] = {}
"""The checks that hold without a node's memory, with their operations."""
ON_ONE_NODE: dict[Check, tuple[str, ...]] = {}


def covers(table, *operations):
    def register(check):
        table[check] = (*table.get(check, ()), *operations)
        return check

    return register


@covers(ON_ANY_NODE, "appendToStream", "append", "appendBatch")
async def appends_without_ids(scene):
    part = {"events": [EVENT, EVENT]}
    await scene.twice("POST", f"{scene.stream}/events", {**part, "expected_version": "no_stream"})
    await scene.twice("POST", "/v1/append", {"streams": [{"stream": scene.name, **part}] * 2})
    await scene.twice("POST", "/v1/append/batch", {"appends": [{"stream": scene.name, "append": part}] * 2})
    await scene.append()
    await scene.late()
    assert len(await scene.data()) == 11


@covers(ON_ANY_NODE, "appendToStream", "append")
async def cloud_events(scene):
    attributes = {"specversion": "1.0", "source": "/shop", "type": "T", "subject": scene.name}
    for path in (f"{scene.stream}/events", "/v1/append"):
        one, other, binary = ({**attributes, "id": str(uuid4())} for _ in range(3))
        for body, headers in [
            ({**one, "data": 1}, {"Content-Type": "application/cloudevents+json"}),
            ([{**other, "data": 1}], {"Content-Type": "application/cloudevents-batch+json"}),
            (1, {f"ce-{name}": value for name, value in binary.items()}),
        ]:
            await scene.twice("POST", path, body, headers)
            await scene.late()
    assert await scene.data() == [1] * 6


@covers(ON_ONE_NODE, "appendBatch")
async def batch_with_a_rejection(scene):
    parts = [{"events": [EVENT], "expected_version": 1}, {"events": [EVENT]}]
    body = {"appends": [{"stream": scene.name, "append": part} for part in parts]}
    assert (await scene.twice("POST", "/v1/append/batch", body))["outcomes"][0]["status"] == 409
    await scene.late()
    assert await scene.data() == [1]


@covers(ON_ANY_NODE, "appendToStream")
async def timers_without_events(scene):
    await scene.twice("POST", f"{scene.stream}/events", {"timers": [TIMER]})
    await scene.ask("POST", f"{scene.stream}/events", {"cancel_timers": ["t"]})
    assert (await scene.proxy.deliver(scene.proxy.requests[-1], scene.node.http))[0] == 200
    assert not await scene.timers()
    await scene.twice("POST", f"{scene.stream}/events", {"cancel_timers": ["t"]})
    await scene.append(timers=[TIMER])
    assert (await scene.proxy.deliver(scene.proxy.requests[-1], scene.node.http))[0] == 200
    assert len(await scene.timers()) == 1


@covers(ON_ANY_NODE, "deleteStream", "truncateStream", "eraseEvents")
async def removals(scene):
    for method, path, body in [
        ("DELETE", "?expected_version=exists", None),
        ("POST", "/erase", {}),
        ("POST", "/truncate", {"before": 5, "expected_version": 5}),
    ]:
        await scene.append()
        await scene.twice(method, scene.stream + path, body)
        await scene.append()
        await scene.late()
        assert (await scene.data())[-1] == 1


@covers(ON_ANY_NODE, "pauseGroup", "resumeGroup")
async def pauses(scene):
    await scene.park()
    for action, opposite in (("pause", "resume"), ("resume", "pause")):
        await scene.twice("POST", f"{scene.group}/{action}")
        await scene.ask("POST", f"{scene.group}/{opposite}")
        await scene.late()
    for action, opposite in (("pause", "resume"), ("resume", "pause")):  # each changes nothing
        await scene.ask("POST", f"{scene.group}/{action}")
        await scene.twice("POST", f"{scene.group}/{action}")
        await scene.ask("POST", f"{scene.group}/{opposite}")
        await scene.late()


@covers(ON_ANY_NODE, "skipEvents")
async def skips(scene):
    await scene.append(2)
    await scene.park()
    body = {"partition": scene.partition, "position": 2}
    skipped = (await scene.twice("POST", f"{scene.group}/skip", body))["skipped"]
    assert skipped == 2 or scene.proxy.at_once  # the copy that finds nothing left may finish first
    await scene.client.group(scene.name).reset()
    await scene.late()
    assert (await scene.ask("GET", scene.group))["partitions"][scene.partition]["position"] == 0


@covers(ON_ANY_NODE, "replayParkedEvents", "discardParkedEvent")
async def dead_letters(scene):
    await scene.park()
    assert (await scene.twice("POST", f"{scene.group}/replay", {}))["events"] == 0
    await scene.park(1, 2, 3)
    await scene.late()
    await scene.twice("POST", f"{scene.group}/discard", {"stream": scene.name, "version": 1})
    await scene.park(1)
    await scene.late()
    assert (await scene.twice("POST", f"{scene.group}/replay", {}))["events"] == 3
    await scene.park(4)
    await scene.late()


@covers(ON_ANY_NODE, "setRetention", "resumeRetention")
async def retention(scene):
    policies = {"policies": [{"prefix": "unused-", "max_count": 1}]}
    for request in [("PUT", "/v1/retention", policies), ("POST", "/v1/retention/resume")]:
        await scene.twice(*request)
        await scene.ask("PUT", "/v1/retention", {"policies": []}, {"If-Match": "*"})
        await scene.late()
    await scene.twice("PUT", "/v1/retention", {"policies": []})  # it changes nothing
    await scene.ask("PUT", "/v1/retention", policies)
    await scene.late()
    async with scene.http.get(f"{scene.node.http}/v1/retention") as response:
        compressed = f'W/{response.headers["ETag"][:-1]}-gzip"'
    await scene.twice("PUT", "/v1/retention", {"policies": []}, {"If-Match": compressed})


@covers(ON_ONE_NODE, "eraseByLabel")
async def erasure_by_label(scene):
    await scene.append(2, labels=[scene.name])
    assert (await scene.twice("POST", "/v1/erasures", {"labels": [scene.name]}))["events"] == 2
    await scene.late()


@covers(ON_ONE_NODE, "append")
async def marks_alone(scene):
    def at(position):
        return {"partition": 0, "marks": [{"name": scene.name, "position": position}]}

    await scene.twice("POST", "/v1/append", at(1))
    await scene.ask("POST", "/v1/append", at(2))
    await scene.late()


@covers(ON_ONE_NODE, "joinGroup", "fetchBatch", "renewLease", "leaveGroup", "waitForGroup")
@covers(ON_ONE_NODE, "acknowledgeBatch", "retryBatch", "parkBatch")
async def workers(scene):
    await scene.append(3)
    options = {"prefixes": [scene.name], "batch": 1, "backoff_ms": 1, "poison": "park"}
    joined = await scene.twice("POST", f"{scene.group}/members", options)
    member = f"{scene.group}/members/{joined['member']}"
    settled = []
    for action, version in (("retry", 1), ("ack", 1), ("park", 2)):
        while (fetched := await scene.ask("POST", f"{member}/fetch"))["batch"] is None:
            pass
        again = await scene.ask("POST", f"{member}/fetch")
        assert (again["batch"], again["events"][0]["version"]) == (fetched["batch"], version)
        await scene.twice("POST", f"{member}/heartbeat", {"batch": fetched["batch"]})
        await scene.twice("POST", f"{member}/{action}", {"batch": fetched["batch"]})
        settled.append(scene.proxy.requests[-1])
    for request in settled:
        assert (await scene.proxy.deliver(request, scene.node.http))[0] == 200
    await scene.twice("DELETE", member)
    first = {"first_position": 0, "last_position": 0, "partition": 0, "token": "0:1"}
    await scene.twice("POST", f"{scene.group}/wait", first)


@covers(ON_ANY_NODE, "completeErasures")
async def erasure_receipts(scene):
    store = (await scene.ask("GET", "/v1/erasures/receipt"))["id"].rpartition("-")[2]
    await scene.twice("POST", "/v1/erasures/receipt", {"id": f"0-0-{store}"})
    await scene.late()


ADMINISTRATION = {
    "readCommitIndexes": ("POST", "/v1/cut", {"hold": True}),
    "makeCheckpoint": ("POST", "/v1/checkpoints", {"name": "a"}),
    "removeCheckpoint": ("DELETE", "/v1/checkpoints/a", {}),
    "startScavenge": ("POST", "/v1/scavenge", {}),
    "readBackupCut": ("POST", "/v1/backup/cut", {"hold": True}),
    "reportBackup": ("POST", "/v1/backup/done", {"age_s": 1}),
}
_N4 = {"id": "n4", "host": "10.0.0.1", "port": 7004, "http_port": 8004}
MEMBERSHIP = {
    "join": ("join", {**_N4, "replica_id": "disk", "partitions": 32, "replication_factor": 3}),
    "applyMembers": ("apply", {"map_version": 0, "members": [_N4], "replication_factor": 1}),
    "removeMember": ("remove", {"map_version": 0, "node": "n3"}),
    "replaceMember": ("replace", {"map_version": 0, "node": "n3"}),
    "cancelChange": ("cancel", {"map_version": 0}),
    "setCatchUpRate": ("rate", {"map_version": 0, "bytes_per_s": 1 << 20}),
    "pauseCluster": ("pause", {"map_version": 0}),
    "resumeCluster": ("resume", {"map_version": 0}),
    "cordonMember": ("cordon", {"map_version": 0, "node": "n3"}),
    "uncordonMember": ("uncordon", {"map_version": 0, "node": "n2"}),
    "foundCluster": ("found", {"without": ["n3"]}),
}


@pytest.mark.completeness
def test_every_writing_route_has_a_check():
    operations = [route.handler.operation for route in http_app.http_app().router.routes()]
    checked = {name for names in (ON_ANY_NODE | ON_ONE_NODE).values() for name in names}
    checked.add("setUsers")  # by `test_a_repeated_change_of_the_users_acts_once`
    assert {each.name for each in operations if each.takes_key} == {*checked, *ADMINISTRATION, *MEMBERSHIP}


@pytest.fixture(scope="module")
def node(servers):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(coordinator, "SETTLING_US", 100_000)
        with servers.in_thread(partitions=PARTITIONS) as node:
            yield node


@pytest.fixture
async def scene(node):
    async with (
        node.client(timeout_s=60) as client,
        aiohttp.ClientSession(headers={"X-Request-Timeout": "60s"}) as http,
        doubling_proxy(node.http, node.http) as proxy,
    ):
        yield Scene(node, client, http, proxy)


@pytest.fixture
def without_memory(monkeypatch):
    """Each copy is treated as at another node."""
    monkeypatch.setattr(repeats.Repeats, "once", lambda self, request, handler, *_: handler(request))


@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize("check", ON_ANY_NODE)
async def test_the_store_recognizes_a_copy(scene, without_memory, check, at_once):
    scene.proxy.at_once = at_once
    await check(scene)


@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize("check", ON_ONE_NODE)
async def test_a_node_recognizes_a_copy(scene, check, at_once):
    scene.proxy.at_once = at_once
    await check(scene)


async def test_a_late_erasure_by_label_spares_newer_events_at_any_node(scene, without_memory):
    await scene.append(labels=[scene.name])
    url, headers = f"{scene.node.http}/v1/erasures", {"X-Allsource-Request-Key": "k"}
    for erased in (1, 0):
        async with scene.http.post(url, json={"labels": [scene.name]}, headers=headers) as response:
            assert (await response.json())["events"] == erased
        await scene.append(labels=[scene.name])
    assert await scene.data() == [None, 1, 1]


async def _keyed(scene, method, path, body=None, **headers):
    """The status and the body of the response to a request with the scene's own key."""
    headers["X-Allsource-Request-Key"] = scene.name
    async with scene.http.request(method, scene.node.http + path, json=body, headers=headers) as response:
        return response.status, await response.json()


REJECTED = [
    (0, 404, "DELETE", "", None),
    (0, 404, "POST", "/erase", {}),
    (1, 409, "DELETE", "?expected_version=2", None),
    (1, 400, "POST", "/truncate", {"before": 3}),
    (1, 400, "POST", "/erase", {"versions": [2]}),
]


async def test_a_keyed_append_that_expects_a_version_is_stored_once(scene, without_memory):
    await scene.append()
    alone = f"{scene.stream}/events", {"events": [EVENT], "expected_version": 1}
    batch = {"appends": [{"stream": scene.name, "append": {"events": [EVENT], "expected_version": 2}}]}
    for status in (201, 200):
        assert (await _keyed(scene, "POST", *alone))[0] == status
        assert (await _keyed(scene, "POST", "/v1/append/batch", batch))[1]["outcomes"][0][
            "status"
        ] == status
    assert await scene.data() == [1, 1, 1]


@pytest.mark.parametrize(("events", "status", "method", "path", "body"), REJECTED)
async def test_a_rejected_removal_stays_rejected_at_any_node(
    scene, without_memory, *, events, status, method, path, body
):
    if events:
        await scene.append()
    before = await scene.ends()
    first = await _keyed(scene, method, scene.stream + path, body)
    assert (first[0], await scene.ends()) == (status, before)
    await scene.append()
    again = await _keyed(scene, method, scene.stream + path, body, Accept="application/json")
    assert again == first if status != 400 else again[1]["error"] == first[1]["error"]
    assert await scene.data() == [1] * (events + 1)


def _overtake(monkeypatch, owner, name, overtake, *, is_after=False):
    """Run `overtake` on the test's loop before or after the node's next call of a method."""
    method, loop = getattr(owner, name), asyncio.get_running_loop()

    async def overtaken(*arguments):
        monkeypatch.setattr(owner, name, method)
        result = await method(*arguments) if is_after else None
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(overtake(), loop))
        return result if is_after else await method(*arguments)

    monkeypatch.setattr(owner, name, overtaken)


@pytest.mark.parametrize("by_label", [False, True])
async def test_a_copy_that_stalls_spares_newer_events(scene, without_memory, monkeypatch, by_label):
    asked = ("POST", "/v1/erasures", {"labels": [scene.name]}) if by_label else ("DELETE", scene.stream)

    async def overtake():
        await _keyed(scene, *asked)
        await scene.append(labels=[scene.name])

    where = (receipts.ReceiptSlot, "read") if by_label else (ServiceRoutes, "call")
    _overtake(monkeypatch, *where, overtake, is_after=by_label)
    assert (await _keyed(scene, *asked))[0] == (200 if by_label else 404)
    assert await scene.data() == [1]


async def test_a_removal_is_not_reported_as_rejected_if_its_copy_succeeds(
    scene, without_memory, monkeypatch
):
    responses = []

    async def overtake():
        await scene.append()
        responses.append(await _keyed(scene, "DELETE", scene.stream))

    _overtake(monkeypatch, receipts.ReceiptSlot, "store", overtake)
    first = await _keyed(scene, "DELETE", scene.stream)
    assert first[0] == 200
    assert [*responses, await _keyed(scene, "DELETE", scene.stream)] == [first, first]


@pytest.mark.parametrize("query", ["", "?ordered=false"])
@pytest.mark.parametrize("expected", [1, "exists"])
@pytest.mark.parametrize("first", [{"events": [EVENT]}, {"timers": [TIMER]}], ids=["events", "timers"])
async def test_a_batch_does_not_make_its_rejected_append_valid(
    scene, without_memory, first, expected, query
):
    appends = [{**first, "expected_version": expected}, {"events": [EVENT]}]
    body = {"appends": [{"stream": scene.name, "append": each} for each in appends]}
    (_, first), (_, again) = [await _keyed(scene, "POST", f"/v1/append/batch{query}", body) for _ in "12"]
    assert [each["status"] for each in first["outcomes"] + again["outcomes"]] == [409, 201, 409, 200]
    assert first["outcomes"][0] == again["outcomes"][0]
    assert (await scene.data(), await scene.timers()) == ([1], [])


@pytest.mark.parametrize("expected", [1, "exists"])
async def test_an_append_that_expects_a_later_version_stays_rejected(scene, expected):
    asked = "POST", f"{scene.stream}/events", {"events": [EVENT], "expected_version": expected}
    first = await _keyed(scene, *asked)
    await scene.append()
    assert (first[0], await _keyed(scene, *asked), await scene.data()) == (409, first, [1])


async def test_a_batch_stores_a_bounded_number_of_rejections(scene, monkeypatch):
    monkeypatch.setattr(receipts.ReceiptSlot, "store", store := AsyncMock())
    rejected = {"stream": scene.name, "append": {"events": [EVENT], "expected_version": 5}}
    outcomes = (await _keyed(scene, "POST", "/v1/append/batch", {"appends": [rejected] * 100}))[1][
        "outcomes"
    ]
    assert ({each["status"] for each in outcomes}, store.await_count) == ({409}, batches.RECEIPTS_MAX)


def test_a_node_stores_every_rejection_of_a_batch_of_the_typescript_client():
    (keyed_max,) = re.findall(r"const KEYED_MAX = (\d+);", (CLIENT / "src/batches.ts").read_text())
    assert int(keyed_max) <= batches.RECEIPTS_MAX


async def test_a_late_copy_of_a_join_does_not_create_its_deleted_group(scene, without_memory):
    join = "POST", f"{scene.group}/members", {"prefixes": [scene.name], "from": "end"}
    await scene.ask("DELETE", f"{scene.group}/members/{(await _keyed(scene, *join))[1]['member']}")
    await scene.client.group(scene.name).delete()
    before = await scene.ends()
    status, _ = await _keyed(scene, *join)
    assert (status, (await _keyed(scene, "GET", scene.group))[0], await scene.ends()) == (201, 404, before)


async def test_the_copy_of_a_batch_does_not_cancel_the_timer_that_it_has_set(scene, without_memory):
    await scene.append(timers=[{**TIMER, "delay_ms": 0}])
    async with scene.client.subscribe(stream=scene.name) as events:
        async for event in events:
            if event.version == 2:
                break
    appends = [{"events": [EVENT], "cancel_timers": ["t"]}, {"timers": [TIMER]}]
    body = {"appends": [{"stream": scene.name, "append": each} for each in appends]}
    for _ in range(2):
        outcomes = (await _keyed(scene, "POST", "/v1/append/batch", body))[1]["outcomes"]
        assert outcomes[0]["error"]["error"] == "timer_fired"
    assert len(await scene.timers()) == 1


async def test_all_copies_of_a_join_have_one_member(scene, without_memory):
    streams = [f"{scene.name}{n}" for n in range(8)]
    assert {partition_of(each, PARTITIONS) for each in streams} == set(range(PARTITIONS))
    options = {"prefixes": [scene.name], "lease_ms": 3_600_000}
    join = "POST", f"{scene.group}/members", options
    responses = [
        *await asyncio.gather(*[_keyed(scene, *join) for _ in range(3)]),
        await _keyed(scene, *join),
    ]
    assert responses == responses[:1] * 4
    member = f"{scene.group}/members/{responses[0][1]['member']}"
    for stream in streams:
        await scene.client.append(stream, NewEvent.json("T"))
    handled = set()
    async with asyncio.timeout(DEADLINE_S):
        while len(handled) < len(streams):
            if (fetched := await scene.ask("POST", f"{member}/fetch?wait=1s"))["batch"] is not None:
                handled |= {event["stream"] for event in fetched["events"]}
                await scene.ask("POST", f"{member}/ack", {"batch": fetched["batch"]})
    await scene.ask("DELETE", member)


async def test_a_copy_of_a_join_names_a_member_of_another_node(monkeypatch):
    view = ClusterView({"nodes": [{"id": each} for each in ("n1", "n2", "n3")]})
    monkeypatch.setattr(joins, "call", AsyncMock(return_value=view))
    monkeypatch.setattr(joins.os, "urandom", bytes)
    stored = Receipt(Outcome.JOINED, int(nonce := joins.new_nonce("n2"), 16))
    monkeypatch.setattr(receipts.ReceiptSlot, "read", AsyncMock(return_value=stored))
    assert await joins.JoinReceipt(Mock(), 2, "g", Identity(b"key"), b"").earlier() == ("n2", nonce)


@pytest.mark.parametrize("events", [0, 1])
async def test_an_erasure_by_label_has_a_receipt_that_is_not_an_event(
    servers, scene, without_memory, events
):
    body = {"labels": [scene.name]}
    await scene.ask("POST", "/v1/erasures", body)  # it stores the barriers for the timers of other tests
    barriers = 0
    if not servers.are_nodes:  # a database that has timers stores another one each time
        before = sum(await scene.ends())
        await scene.ask("POST", "/v1/erasures", body)
        barriers = sum(await scene.ends()) - before
    if events:
        await scene.append(labels=[scene.name])
    before = sum(await scene.ends())
    assert (await _keyed(scene, "POST", "/v1/erasures", body))[1]["events"] == events
    assert sum(await scene.ends()) == before + barriers + events
    await scene.append(labels=[scene.name])
    assert (await _keyed(scene, "POST", "/v1/erasures", body))[1]["events"] == 0
    assert (await _keyed(scene, "POST", "/v1/erasures", {"labels": ["x"]}))[1][
        "error"
    ] == "event_id_conflict"
    assert (await scene.data())[-1] == 1


async def test_a_ring_keeps_its_newest_receipts_under_concurrent_writers(
    scene, without_memory, monkeypatch
):
    monkeypatch.setattr(receipts, "RINGS", 1)

    async def delete(key):
        headers = {"X-Allsource-Request-Key": str(key)}
        async with scene.http.delete(scene.node.http + scene.stream, headers=headers) as response:
            return response.status

    assert await delete("oldest") == 404
    assert set(await asyncio.gather(*map(delete, range(receipts.SLOTS)))) == {404}
    await scene.append()
    assert set(await asyncio.gather(*map(delete, range(receipts.SLOTS)))) == {404}
    assert await delete("oldest") == 200


async def test_receipts_outlast_a_restore_that_lacks_the_mark_of_their_ring(
    scene, without_memory, monkeypatch
):
    monkeypatch.setattr(receipts, "RINGS", 1)
    assert (await _keyed(scene, "DELETE", scene.stream))[0] == 404
    ring = ReceiptKey.ring_mark.fget
    monkeypatch.setattr(ReceiptKey, "ring_mark", property(lambda key: f"{ring(key)}-lost"))
    assert (await _keyed(scene, "DELETE", f"{scene.stream}?expected_version=5"))[0] == 409
    await scene.append()
    assert (await _keyed(scene, "DELETE", scene.stream))[0] == 404


def test_only_an_administrator_moves_the_marks_of_receipts():
    append = AppendRequest((), marks=(Mark(f"{RECEIPT_MARKS}1", 0, 1),), partition=0)
    for roles, is_refused in ((["consume"], True), (["consume", "admin"], False)):
        assert bool(refusal(User("u", grants=(Grant(frozenset(roles)),)), append)) == is_refused


async def test_a_keyed_removal_is_judged_as_any_other(scene):
    await scene.append()
    await scene.ask("DELETE", scene.stream)
    for query, status in (
        ("expected_version=exists", 409),
        ("expected_version=no_stream&forever=true", 200),
    ):
        assert (await _keyed(scene, "DELETE", f"{scene.stream}?{query}"))[0] == status
    assert (await _keyed(scene, "DELETE", scene.stream))[0] == 200


async def test_a_group_exists_when_its_join_returns(scene, monkeypatch):
    define = consumer.FilterCheck._define

    async def slowly(*arguments):
        await asyncio.sleep(0.2)
        return await define(*arguments)

    monkeypatch.setattr(consumer.FilterCheck, "_define", slowly)
    joined = await scene.ask("POST", f"{scene.group}/members", {"prefixes": [scene.name]})
    await scene.ask("POST", f"{scene.group}/pause")
    await scene.ask("DELETE", f"{scene.group}/members/{joined['member']}")


async def test_a_response_is_not_repeated_to_a_user_who_has_lost_a_grant(monkeypatch):
    memory, calls = repeats.Repeats(), []

    async def handler(request):
        calls.append(request)
        return web.Response(body=b"")

    monkeypatch.setattr(repeats, "identity_of", lambda request: Identity(b"k"))
    for roles, expected in ((["read"], 1), (["read", "ops"], 1), (["ops"], 2)):
        caller = Caller(User("u", grants=(Grant(frozenset(roles)),)))
        monkeypatch.setattr(repeats, "caller_of", lambda request, caller=caller: caller)
        await memory.once(make_mocked_request("POST", "/"), handler, b"")
        assert len(calls) == expected


def test_a_receipt_may_use_the_disk_space_of_deletions():
    append = AppendRequest((), marks=(Mark(f"{RECEIPT_MARKS}1", 0, 1),), partition=0)
    assert priority_of(append) is Priority.MEMBERSHIP


async def test_a_key_with_other_events_is_a_conflict(scene):
    url, headers = f"{scene.node.http}{scene.stream}/events", {"X-Allsource-Request-Key": "k"}
    for data, timeout, status in ((1, "50s", 201), (1, "60s", 200), (2, "60s", 409)):
        body = {"events": [{"type": "T", "data": data}]}
        async with scene.http.post(
            url, json=body, headers=headers, params={"timeout": timeout}
        ) as response:
            assert response.status == status


@pytest.mark.parametrize("route", ["events", "append", "batch"])
async def test_a_key_with_regenerated_ids_is_a_conflict(scene, without_memory, route):
    first, headers = str(uuid4()), {"Idempotency-Key": str(uuid4())}
    for event_id, statuses in ((first, (200, 201)), (str(uuid4()), (409,)), (first, (200,))):
        append = {"events": [{**EVENT, "id": event_id}]}
        path, body = {
            "events": (f"{scene.stream}/events", append),
            "append": ("/v1/append", {"streams": [{"stream": scene.name, **append}]}),
            "batch": ("/v1/append/batch", {"appends": [{"stream": scene.name, "append": append}]}),
        }[route]
        async with scene.http.post(scene.node.http + path, json=body, headers=headers) as response:
            assert response.status in statuses, await response.text()
    assert await scene.data() == [1]


async def test_without_a_key_each_copy_is_a_request(scene):
    async with scene.http.post(f"{scene.proxy.url}{scene.stream}/events", json={"events": [EVENT]}):
        assert await scene.data() == [1, 1]


async def _signed_twice(app, secret, method, path, body):
    """The statuses of two concurrent copies."""
    data = json.dumps(body).encode()
    headers = {**signed_headers(secret, method, path, data), "X-Allsource-Request-Key": "k"}
    async with (
        TestServer(app) as server,
        aiohttp.ClientSession() as http,
        doubling_proxy(*[f"http://127.0.0.1:{server.port}"] * 2) as proxy,
    ):
        proxy.at_once = True
        async with http.request(method, proxy.url + path, data=data, headers=headers):
            first, second = proxy.responses
    assert first == second
    return first[0]


@pytest.mark.parametrize("operation", ADMINISTRATION)
async def test_a_node_administers_itself_once(operation, monkeypatch):
    calls = []

    async def act(*arguments, **options):
        calls.append(arguments)
        return {}

    for name in ("commit_indexes", "make", "remove"):
        monkeypatch.setattr(http_app.StubCheckpoints, name, act)
    monkeypatch.setattr(http_app.StubBackups, "completed", act)
    monkeypatch.setattr(http_app.StubScavenging, "start", act)
    assert await _signed_twice(http_app.http_app(), "the nodes' key", *ADMINISTRATION[operation]) < 300
    assert len(calls) == 1


@pytest.mark.parametrize("operation", MEMBERSHIP)
async def test_the_membership_changes_once(operation):
    controller, (action, body) = cluster_routes.ToyController(), MEMBERSHIP[operation]
    controller.map = replace(
        leave(controller.map, "n1"), version=0, cordoned=("n2",), paused=action == "resume"
    )
    app = cluster_routes.http_app(lambda: controller)
    status = await _signed_twice(app, cluster_routes.SECRET, "POST", f"/v1/cluster/{action}", body)
    assert controller.map.version == (status == 200)


def test_a_browser_may_send_the_key():
    assert "x-allsource-request-key" in preflight_response().headers["Access-Control-Allow-Headers"]


async def test_the_standard_header_is_a_key_too(scene):
    async def append(data, headers):
        body = {"events": [{"type": "T", "data": data}]}
        async with scene.http.post(
            f"{scene.node.http}{scene.stream}/events", json=body, headers=headers
        ) as r:
            return r.status

    key, ours = "Idempotency-Key", "X-Allsource-Request-Key"
    assert await append("A", {key: '"1"'}) == 201
    for copy in ({key: '"1"'}, {key: "1"}, {ours: "1"}, {key: "1", ours: "1"}, {key: "", ours: "1"}):
        assert await append("A", copy) == 200
    assert await append("B", {key: "1"}) == 409
    for unclear in ({key: "2", ours: "3"}, [(key, "2"), (key, "3")]):
        assert await append("B", unclear) == 400
    assert await append("A", {key: "2"}) == 201
    assert [await append("C", {key: ""}) for _ in range(2)] == [201, 201]
    assert await scene.data() == list("AACC")
