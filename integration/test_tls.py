"""Clusters with TLS and users: certificates, CAs and tokens are rotated under write load."""

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.drill.history import REJECTED, UNKNOWN
from allsource.cli.web import trust_of
from allsource.client import Client, ConnectionRefused, NewEvent, OutcomeUnknown, Unavailable
from allsource.config.load import load_settings
from allsource.node.http.errors import BatchLost, MemberGone
from integration.harness import (
    DEADLINE_S,
    Clusters,
    enable_tls,
    end,
    faults,
    needs_curl,
    shell,
    wait_for,
    written_to,
)
from tests.examples import replaced
from tests.node.users import grant, listed, token_of, write_users
from tests.support.command_line import launched
from tests.support.example_programs import EXAMPLE
from tests.support.http_workers import call


async def encrypted(clusters: Clusters, **settings: object) -> ClusterProcess:
    """Three nodes with certificates; not started yet."""
    return await clusters.adopt(await enable_tls(clusters.config(3, **settings)))


async def certificate_of(cluster: ClusterProcess, node_id: str) -> str:
    """The serial number of the certificate that a node presents to a new client that trusts the current
    CAs."""
    node = cluster.settings.node(node_id)
    _, writer = await asyncio.open_connection(node.host, node.port, ssl=trust_of(cluster.settings))
    number: str = writer.get_extra_info("peercert")["serialNumber"]
    writer.close()
    return number


async def test_certificates_and_cas_are_rotated_without_a_failed_append(clusters: Clusters) -> None:
    cluster = await encrypted(clusters)
    await cluster.start_all()
    file, taken_up = cluster.config.name, 0

    async def certs(command: str) -> None:
        """Run a command, and wait until every node uses the files that it created."""
        nonlocal taken_up
        await shell(f"allsource certs {command}", cluster.config.parent)
        taken_up += 1

        async def has_taken_it_up() -> bool:
            await asyncio.gather(*(certificate_of(cluster, node_id) for node_id in cluster.ids))
            return all(cluster.log(one).count("new certificates") >= taken_up for one in cluster.ids)

        await wait_for(cluster, has_taken_it_up, f"the nodes to go by `{command}`")

    first = [await certificate_of(cluster, node_id) for node_id in cluster.ids]
    async with written_to(cluster) as writers:
        await certs(f"new-authority {file} nodes")
        assert [await certificate_of(cluster, node_id) for node_id in cluster.ids] == first
        await certs(f"node {file} n1 n2 n3")
        second = [await certificate_of(cluster, node_id) for node_id in cluster.ids]
        assert set(second).isdisjoint(first)
        await certs(f"drop-authority {file} nodes --yes")
        await certs(f"new-authority {file} clients")
        for node_id in cluster.ids:  # forces all connections to be re-established
            assert await end(cluster, node_id) == 0
            cluster.start(node_id)
            await cluster.settled()
    assert (writers.history.count(REJECTED), writers.history.count(UNKNOWN)) == (0, 0)
    assert await faults(cluster, writers.history) == []


@asynccontextmanager
async def appending(cluster: ClusterProcess, token: str, answered: list[int]) -> AsyncIterator[None]:
    """An application that appends continuously, and fails if any append fails."""
    running = True

    async def run(client: Client) -> None:
        while running:
            placed = await client.append("order-1", NewEvent.json("Placed", {}))
            answered.append(placed.streams[0].last_version)

    async with Client(
        cluster.addresses, secret=token, timeout_s=DEADLINE_S, tls=trust_of(cluster.settings)
    ) as client:
        task = asyncio.create_task(run(client))
        try:
            yield
        finally:
            running = False
            await task


async def test_a_token_is_rotated_without_a_failed_append(clusters: Clusters) -> None:
    """Both tokens are valid while an application switches over. Then the old one is rejected."""
    cluster = await encrypted(clusters, auth={"users_file": "users.yaml"})
    users, may = cluster.config.parent / "users.yaml", [grant("append", "read", streams="order-*")]
    one, other = (token_of("orders", number).text for number in (1, 2))
    write_users(users, listed("orders", may, [1]))
    await cluster.start_all()
    answered: list[int] = []

    async def accepts(token: str) -> bool:
        """Whether every node accepts this token."""
        for address in cluster.addresses:
            try:
                async with Client([address], secret=token, tls=trust_of(cluster.settings)):
                    pass
            except ConnectionRefused:
                return False
        return True

    async def refuses(token: str) -> bool:
        return not await accepts(token)

    async with appending(cluster, one, answered):
        write_users(users, listed("orders", may, [1, 2]))
        await wait_for(cluster, lambda: accepts(other), "the second token to count")
        overlap = len(answered)
        async with appending(cluster, other, answered):
            await wait_for(cluster, lambda: _more(answered, overlap + 100), "both to append")
    async with appending(cluster, other, answered):
        write_users(users, listed("orders", may, [2]))
        await wait_for(cluster, lambda: refuses(one), "the first token to count no more")
        before = len(answered)
        await wait_for(cluster, lambda: _more(answered, before + 100), "the application to go on")
    assert sorted(answered) == list(range(1, len(answered) + 1))


async def _more(answered: list[int], than: int) -> bool:
    return len(answered) > than


@needs_curl
async def test_the_example_takes_two_commands(tmp_path: Path, clusters: Clusters) -> None:
    """Follows `docs/operating/tls.md`: certificates, launch, and a first request."""
    (tmp_path / "config").mkdir()
    file = tmp_path / "config" / EXAMPLE.name
    shutil.copy(EXAMPLE, file)
    free = load_settings(clusters.config(3, "ports")).nodes
    text = file.read_text()
    for number, node in enumerate(free, 1):
        ports = {f" port: 730{number}": node.port, f"http_port: 830{number}": node.http_port}
        text = replaced(text, {old: f"{old.partition(':')[0]}: {new}" for old, new in ports.items()})
    file.write_text(text)
    await shell(f"allsource certs init config/{file.name}", tmp_path)
    async with launched(file) as launch:
        await launch.until(lambda: bool(launch.told("ready")), "the cluster to be ready")
        url = f"https://127.0.0.1:{free[0].http_port}/v1/cluster"
        trusted = "--cacert config/certs/three-nodes-tls/nodes-ca.pem"
        async with asyncio.timeout(DEADLINE_S):  # on a busy machine, a node can be suspect for a moment
            states: list[str] = []
            while states != ["up"] * 3:
                view = json.loads(await shell(f"curl -sS {trusted} {url}", tmp_path))
                states = [node["state"] for node in view["nodes"]]
        with pytest.raises(AssertionError, match="certificate"):
            await shell(f"curl -sS {url}", tmp_path)
        plain = await shell(f"curl -sS {url.replace('https', 'http')}", tmp_path)
        assert json.loads(plain)["error"] == "tls_needed"


async def test_a_worker_is_forwarded_to_its_member_and_continues_when_that_node_hangs(clusters: Clusters):
    cluster = await encrypted(clusters, auth={"users_file": "users.yaml"})
    may = [grant("append", "read", streams="order-*"), grant("consume", groups="b?.%")]
    write_users(cluster.config.parent / "users.yaml", listed("worker", may))
    await cluster.start_all()
    tls = aiohttp.TCPConnector(ssl=trust_of(cluster.settings))
    headers = {"Authorization": f"Bearer {token_of('worker').text}"}
    async with aiohttp.ClientSession(connector=tls, headers=headers) as http, asyncio.timeout(DEADLINE_S):

        async def post(node_id, path, body=None):
            while True:
                with suppress(Unavailable, OutcomeUnknown):
                    return await call(http, "POST", cluster.url(node_id, path), body)

        async def batch_of(node_id, member):
            while True:
                if (fetched := await post(node_id, f"{members}/{member}/fetch"))["batch"]:
                    return fetched

        members, options = "/v1/groups/b%3F.%25/members", {"prefixes": ["order-"], "lease_ms": 600_000}
        await post("n1", "/v1/streams/order-1/events", {"events": [{"type": "T", "data": 1}]})
        first = (await post("n1", members, options))["member"]
        old = await batch_of("n2", first)
        cluster.nodes["n1"].pause()
        with pytest.raises(MemberGone):
            await post("n2", f"{members}/{first}/ack", {"batch": old["batch"]})
        second = (await post("n2", members, options | {"replaces": first}))["member"]
        new = await batch_of("n3", second)
        cluster.nodes["n1"].resume()
        assert new["events"] == old["events"]
        assert new["claims"][0]["generation"] > old["claims"][0]["generation"]
        await post("n3", f"{members}/{second}/ack", {"batch": new["batch"]})
        while True:  # the first member must not keep partitions for the rest of its lease
            with pytest.raises((BatchLost, MemberGone)) as refused:
                await post("n1", f"{members}/{first}/heartbeat", {"batch": 99})
            if refused.type is MemberGone:
                break
