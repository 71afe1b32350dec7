"""`AuditTrail` appends records to `$audit`: no caller waits for it, and no record is dropped silently."""

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import pytest
import structlog
from structlog.testing import LogCapture

from allsource.cluster.protocol.requests import AppendRequest, AppendResult, ReadStream, StreamPage
from allsource.node.audit import trail as trail_module
from allsource.node.audit.trail import AT_ONCE, WAITING_MAX, AuditTrail
from allsource.node.observe.audit import DONE, FAILED, KINDS, TURNED_AWAY
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.errors import AllsourceError, InvalidRequest, NotFound, OutcomeUnknown
from tests.node.members import Cluster, until


class Store:
    """A service with scripted responses, and a clock."""

    def __init__(self) -> None:
        self.now_us = 0
        self.answers: list[AllsourceError] = []
        """The responses to the next appends. Appends after those are stored."""
        self.asked: list[AppendRequest] = []
        self.stored: list[Mapping[str, Any]] = []
        self.is_serving = True
        self.log = LogCapture()
        self.trail = AuditTrail(
            "n1",
            lambda: self.submit if self.is_serving else None,
            structlog.wrap_logger(None, processors=[self.log]),
            steady_us=lambda: self.now_us,
            wall_us=lambda: 0,
        )

    def submit(self, request: Any, *, reply: Any, is_system: bool, **_: Any) -> None:
        assert is_system
        self.asked.append(request)
        if self.answers:
            reply(self.answers.pop(0))
            return
        (part,) = request.parts
        assert part.stream == "$audit"
        self.stored += [json.loads(data) for _, _, data, _, _ in unpack_chunks(part.chunks)]
        reply(AppendResult(8, 1, 1, 1, (), False))

    def told(self) -> list[tuple[str, int]]:
        return [(entry["event"], entry.get("records", 0)) for entry in self.log.entries]


@asynccontextmanager
async def running(store: Store) -> AsyncIterator[AuditTrail]:
    store.trail.start()
    try:
        yield store.trail
    finally:
        await store.trail.stop()


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trail_module, "PAUSE_S", 0.001)


async def test_callers_do_not_wait_and_records_are_stored_in_order() -> None:
    store = Store()
    for number in range(5):
        store.trail.take(DONE, {"what": number})
    assert store.asked == []
    async with running(store) as trail:
        await trail.flush(60)
    assert [one["what"] for one in store.stored] == list(range(5))
    assert store.told() == []


async def test_a_retry_sends_the_same_events() -> None:
    store = Store()
    store.answers = [OutcomeUnknown("?"), OutcomeUnknown("?")]
    store.trail.take(DONE, {"what": "x"})
    async with running(store) as trail:
        await trail.flush(60)
    assert len(store.asked) == 3
    assert store.asked[0] == store.asked[1] == store.asked[2], "other ids would be other events"
    assert len(store.stored) == 1


async def test_a_node_that_has_not_joined_yet_keeps_its_records() -> None:
    store = Store()
    store.is_serving = False
    store.trail.take(DONE, {"what": "x"})
    async with running(store) as trail:
        await trail.flush(0.01)
        assert store.stored == []
        store.is_serving = True
        await trail.flush(60)
    assert len(store.stored) == 1


async def test_records_that_wait_too_long_are_logged() -> None:
    store = Store()
    store.answers = [OutcomeUnknown("?")] * 1000
    store.trail.take(DONE, {})
    async with running(store) as trail:
        await until(lambda: len(store.asked) > 3)
        assert store.told() == []
        store.now_us += trail_module.WARN_AFTER_US
        await until(store.told)
        assert store.told() == [("records for $audit wait in memory until they can be stored", 1)]
        store.answers.clear()
        await trail.flush(60)


async def test_excess_records_of_one_kind_are_counted_and_do_not_displace_others() -> None:
    store = Store()
    for number in range(AT_ONCE + 7):
        store.trail.take(TURNED_AWAY, {"what": number})
    store.trail.take(DONE, {"what": "remove n3"})
    async with running(store) as trail:
        await trail.flush(60)
    assert len(store.stored) == AT_ONCE + 1
    assert store.stored[-1]["what"] == "remove n3"
    assert [one.get("missing") for one in store.stored] == [None] * AT_ONCE + [7]
    assert store.told() == [("records are missing in $audit: they appear only in this log", 1)]


async def test_memory_is_bounded() -> None:
    store = Store()
    for _ in range(WAITING_MAX):
        store.now_us += 1_000_000_000
        for kind in KINDS:
            store.trail.take(kind, {})
    async with running(store) as trail:
        await trail.flush(60)
        assert len(store.stored) == WAITING_MAX
        trail.take(DONE, {})
        await trail.flush(60)
    assert store.stored[-1]["missing"] == 2 * WAITING_MAX


async def test_permanently_rejected_records_are_counted() -> None:
    store = Store()
    store.answers = [InvalidRequest("too large")] * 2
    store.trail.take(DONE, {})
    store.trail.take(FAILED, {})
    async with running(store) as trail:
        await trail.flush(60)
        assert store.stored == []
        trail.take(DONE, {})
        await trail.flush(60)
    assert [one["missing"] for one in store.stored] == [2]
    assert [event for event, _ in store.told()] == [
        "a record cannot be stored in $audit",
        "records are missing in $audit: they appear only in this log",
        "a record cannot be stored in $audit",
    ]


async def test_a_shutdown_logs_how_many_records_were_not_stored() -> None:
    store = Store()
    store.answers = [OutcomeUnknown("?")] * 10_000
    async with running(store) as trail:
        trail.take(DONE, {})
        await until(lambda: store.asked)
        trail.take(DONE, {})
        await trail.flush(0.001)
    [(line, records)] = store.told()
    assert (line.split()[0], records) == ("stopping", 2)
    assert "$audit" in line


# -- in a cluster


async def read(cluster: Cluster, node: str) -> list[Any]:
    page = await cluster.ask(node, ReadStream("$audit"))
    if isinstance(page, NotFound):
        return []
    assert isinstance(page, StreamPage), page
    return [event.json()["what"] for event in page.events()]


async def test_without_a_majority_records_wait_and_are_then_stored_once() -> None:
    async with Cluster(3) as cluster:
        trail = AuditTrail(
            "n1",
            lambda: cluster.members["n1"].requests.service.submit,
            cluster.log,
            steady_us=lambda: 0,
            wall_us=lambda: 0,
        )
        trail.start()
        trail.take(DONE, {"what": "before"})
        await trail.flush(60)
        assert [await read(cluster, node) for node in ("n1", "n2", "n3")] == [["before"]] * 3
        cluster.kill("n2")
        cluster.kill("n3")
        trail.take(DONE, {"what": "alone"})
        await trail.flush(0.2)
        assert trail._unreported, "nobody can have stored it"
        cluster.start("n2")
        await trail.flush(60)
        assert await read(cluster, "n2") == ["before", "alone"]
        await trail.stop()


async def test_an_unexpected_error_loses_only_its_own_record(monkeypatch):
    monkeypatch.setattr("allsource.storage.concurrency.event_loop.RESTART_S", 0)
    store, reported = Store(), []

    def fail_once(*_, **__):
        del store.submit
        raise KeyError

    store.submit = fail_once
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
    for what in "ab":
        store.trail.take(DONE, {"what": what})
    async with running(store) as trail:
        await trail.flush(60)
    assert [one["what"] for one in store.stored] == ["b"]
    assert [type(context["exception"]) for context in reported] == [KeyError]
