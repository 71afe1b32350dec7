"""The in-memory node for users' tests, and each fault that it can inject."""

import asyncio
import json
import os
import subprocess
import sys
import textwrap
import time
import urllib.request
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from allsource.client import Client, NewEvent, OutcomeUnknown, Unavailable
from allsource.testing.faults import Unknown
from allsource.testing.node import MemoryNode

SHORT_S = 0.3
"""The timeout for a call that is expected to reach its deadline."""
LONG_TIMEOUT_S = 60.0


_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
"""Bypasses any proxy in the environment, because the node is local."""


def post(url: str, body: Any) -> tuple[int, Any]:
    request = urllib.request.Request(
        url, json.dumps(body).encode(), {"Content-Type": "application/json"}, method="POST"
    )
    try:
        with _opener.open(request) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


async def test_it_serves_a_client_and_http(allsource_node: MemoryNode, allsource_client: Client) -> None:
    await allsource_client.append("s", NewEvent.json("T", 1), "no_stream")
    url = f"{allsource_node.http}/v1/streams/s/events"
    body = {"expected_version": 1, "events": [{"type": "T", "data": 2}]}
    assert (await asyncio.to_thread(post, url, body))[0] == 201
    page = await allsource_client.read_stream("s")
    assert [event.json() for event in page.events] == [1, 2]


def test_it_serves_a_blocking_test_and_starts_empty(allsource_node: MemoryNode) -> None:
    with allsource_node.blocking_client() as client:
        assert list(client.scan()) == []
        client.append("s", NewEvent.json("T", 1), "no_stream")


@pytest.mark.parametrize("stored", [True, False])
async def test_an_unknown_outcome_is_resolved_by_retrying_the_same_events(
    allsource_node: MemoryNode, allsource_client: Client, stored: bool
) -> None:
    event = NewEvent.json("T", 1)
    allsource_node.leave_next_append_unknown(stored=stored)
    with pytest.raises(OutcomeUnknown):
        await allsource_client.append("s", event, timeout_s=SHORT_S)
    await allsource_client.append(
        "other", NewEvent.json("T"), timeout_s=LONG_TIMEOUT_S
    )  # only one was affected
    result = await allsource_client.append("s", event, timeout_s=LONG_TIMEOUT_S)
    assert result.duplicate == stored
    assert (await allsource_client.stream_info("s")).current_version == 1


def test_a_resend_of_the_same_call_gets_no_response_either() -> None:
    """A resend uses another connection, before the deadline. Any other attempt belongs to a new call."""
    one, other = Mock(), Mock()
    fault = Unknown(stored=True)
    assert fault.takes(b"id", one, 10.0, 1000)
    assert not fault.takes(b"another", other, 10.1, 900)
    assert not fault.takes(b"id", one, 10.1, 900)
    assert fault.takes(b"id", other, 10.2, 800)
    assert not fault.takes(b"id", other, 10.3, 700)
    assert not fault.takes(b"id", one, 11.0, 1000)


async def test_an_outcome_is_unknown_over_http_too(allsource_node: MemoryNode) -> None:
    allsource_node.leave_next_append_unknown(stored=True)
    url = f"{allsource_node.http}/v1/streams/s/events?timeout={int(SHORT_S * 1000)}ms"
    body = {"expected_version": "any", "events": [{"type": "T", "data": 2}]}
    status, answer = await asyncio.to_thread(post, url, body)
    assert (status, answer["error"], answer["definite"]) == (504, "outcome_unknown", False)


async def test_a_client_waits_for_an_unavailable_node(
    allsource_node: MemoryNode, allsource_client: Client
) -> None:
    await allsource_client.append("s", NewEvent.json("T", 1))
    with allsource_node.away():
        with pytest.raises(Unavailable):
            await allsource_client.read_stream("s", timeout_s=SHORT_S)
        with pytest.raises(urllib.error.URLError):
            await asyncio.to_thread(post, f"{allsource_node.http}/v1/append", {})
        waiting = asyncio.create_task(
            allsource_client.append("s", NewEvent.json("T", 2), 1, timeout_s=LONG_TIMEOUT_S)
        )
        await asyncio.sleep(0)  # the append is in flight
        assert not waiting.done()
    assert (await waiting).streams[0].last_version == 2


async def test_a_slow_node_delays_responses(allsource_node: MemoryNode, allsource_client: Client) -> None:
    with allsource_node.slow(SHORT_S):
        begun = time.monotonic()
        await allsource_client.append("s", NewEvent.json("T"), timeout_s=LONG_TIMEOUT_S)
        assert time.monotonic() - begun >= SHORT_S


async def test_local_reads_lag_and_others_do_not(
    allsource_node: MemoryNode, allsource_client: Client
) -> None:
    client = allsource_client
    await client.append("{t}s", NewEvent.json("T", 1))
    with allsource_node.lagging():
        result = await client.append("{t}s", NewEvent.json("T", 2))
        assert (await client.read_stream("{t}s")).current_version == 2
        assert (await client.read_stream("{t}s", consistency="local")).current_version == 1
        assert (await client.read_tag("t", consistency="local")).last_number == 1
        assert len((await client.read_partition(result.partition, consistency="local")).events) == 1
        with pytest.raises(Unavailable):
            await client.stream_info("{t}s", consistency="local", token=result.token, timeout_s=SHORT_S)
    assert (await client.read_stream("{t}s", consistency="local")).current_version == 2


async def test_subscriptions_stall_while_the_node_lags(
    allsource_node: MemoryNode, allsource_client: Client
) -> None:
    client = allsource_client
    async with client.subscribe(stream="s") as waiting, client.subscribe(tag="t") as tagged:
        await client.append("s", NewEvent.json("T", 1))
        events, others = aiter(waiting), aiter(tagged)
        assert (await anext(events)).json() == 1
        with allsource_node.lagging():
            await client.append("s", NewEvent.json("T", 2))
            await client.append("{t}", NewEvent.json("T", 3))
            following = [asyncio.create_task(anext(events)), asyncio.create_task(anext(others))]
            assert not (await asyncio.wait(following, timeout=SHORT_S))[0]
        assert [event.json() for event in await asyncio.gather(*following)] == [2, 3]


async def test_a_subscription_that_is_opened_during_a_lag_ends_before_the_new_events(
    allsource_node: MemoryNode, allsource_client: Client
) -> None:
    await allsource_client.append("s", NewEvent.json("T", 1))
    with allsource_node.lagging():
        await allsource_client.append("s", NewEvent.json("T", 2))
        async with allsource_client.subscribe(stream="s") as subscription:
            batch = await anext(subscription.batches())
    assert ([event.json() for event in batch.events], batch.caught_up) == ([1], True)


async def test_a_fault_lasts_until_the_outermost_block_ends(
    allsource_node: MemoryNode, allsource_client: Client
) -> None:
    """A test helper may inject a fault that the test has already injected."""
    node, client = allsource_node, allsource_client
    await client.append("s", NewEvent.json("T", 1))
    with node.lagging():
        with node.lagging():
            pass
        await client.append("s", NewEvent.json("T", 2))
        assert (await client.read_stream("s", consistency="local")).current_version == 1
    assert (await client.read_stream("s", consistency="local")).current_version == 2
    with node.slow(SHORT_S):
        with node.slow(SHORT_S / 10):
            pass
        begun = time.monotonic()
        await client.read_stream("s", timeout_s=LONG_TIMEOUT_S)
        assert time.monotonic() - begun >= SHORT_S
    with node.away():
        with node.away():
            pass
        with pytest.raises(Unavailable):
            await client.read_stream("s", timeout_s=SHORT_S)
    assert (await client.read_stream("s", timeout_s=LONG_TIMEOUT_S)).current_version == 2


@pytest.mark.process
def test_the_plugin_in_a_project_of_its_own(tmp_path: Path) -> None:
    """Uses pytest-asyncio with its default settings."""
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["allsource.testing"]\n')
    (tmp_path / "test_shop.py").write_text(
        textwrap.dedent("""
            import sys

            import pytest
            from allsource.client import NewEvent

            def test_nothing_of_a_node_is_loaded_by_the_plugin_itself():
                assert "allsource.testing" in sys.modules
                assert "allsource.node" not in sys.modules

            @pytest.mark.asyncio
            async def test_an_order(allsource_client):
                await allsource_client.append("order-1", NewEvent.json("Placed"), "no_stream")
        """)
    )
    command = [sys.executable, "-m", "pytest", "-q", "-p", "pytest_asyncio.plugin"]
    alone = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    run = subprocess.run(command, cwd=tmp_path, env=alone, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    assert "2 passed" in run.stdout
