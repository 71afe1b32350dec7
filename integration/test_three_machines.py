"""Three machines, set up by the commands of `docs/operating/deploy.md`, lose no acknowledged event."""

import json
import re
import time

import pytest

from integration.harness import needs_curl
from integration.machines import Network, why_unavailable
from tests.examples import fenced, page

pytestmark = pytest.mark.tooling

NAMES = ("db1", "db2", "db3")
STREAMS = 64
PATIENCE_S = 90

WRITER = f"""
import asyncio, itertools, os
from allsource.client import Client, NewEvent, tls_context
from allsource.storage.model.errors import OutcomeUnknown, Rejected

async def write(client, stream):
    for number in itertools.count():
        event = NewEvent.json("Counted", number)
        while True:
            try:
                await client.append(stream, [event])
                break
            except (OutcomeUnknown, Rejected):
                await asyncio.sleep(0.1)
        print(stream, number, flush=True)
        await asyncio.sleep(0.3)

async def main():
    seeds = [f"{{name}}.example.com:7101" for name in {NAMES}]
    tls = tls_context("certs/nodes-ca.pem")
    async with Client(seeds, secret=os.environ["ALLSOURCE_SECRET"], tls=tls) as client:
        await asyncio.gather(*[write(client, f"s-{{number}}") for number in range({STREAMS})])

asyncio.run(main())
"""
"""Appends 0, 1, 2, ... to each stream with one long-lived client, and prints what is acknowledged."""

READER = f"""
import asyncio, json, os, sys
from allsource.client import Client, tls_context

async def main():
    tls = tls_context("certs/nodes-ca.pem")
    token = os.environ["ALLSOURCE_SECRET"]
    async with Client([sys.argv[1]], secret=token, tls=tls, timeout_s=60) as client:
        streams = [f"s-{{number}}" for number in range({STREAMS})]
        pages = {{stream: await client.read_stream(stream, limit=10_000) for stream in streams}}
    print(json.dumps({{stream: [one.json() for one in page.events] for stream, page in pages.items()}}))

asyncio.run(main())
"""


@needs_curl
def test_a_machine_returns_under_a_new_address(tmp_path):
    if reason := why_unavailable():
        pytest.skip(reason)
    blocks = fenced(page("operating/deploy"), "sh")
    places = ["your workstation", "your workstation", "each machine", "your workstation", "db1"]
    assert [block.partition("\n")[0] for block in blocks] == [f"# on {place}" for place in places]
    init, copy, start, check, verify = blocks
    written = tmp_path / "writer.log"

    def log(name):
        return tmp_path / f"{name}.log"

    def wait(condition, what):
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            tails = [f"{path.name}:\n{path.read_text()[-1500:]}" for path in tmp_path.glob("*.log")]
            assert time.monotonic() < deadline, "\n".join([f"waited for {what}", *tails])
            time.sleep(0.1)

    def acknowledged():
        """How many events of each stream are acknowledged."""
        lines = re.findall(r"^(s-\d+) (\d+)\n", written.read_text(), re.MULTILINE)
        return {stream: int(number) + 1 for stream, number in lines}

    def wait_for_appends(when):
        before = acknowledged()
        wanted = {f"s-{number}": before.get(f"s-{number}", 0) + 3 for number in range(STREAMS)}
        wait(
            lambda: all(now.get(one, 0) >= wanted[one] for now in [acknowledged()] for one in wanted),
            f"appends to every stream {when}",
        )

    def publish_names():
        for machine in (workstation, *machines.values()):
            machine.resolve({f"{name}.example.com": ip for name, ip in network.addresses.items()})

    def all_are_up():
        status = json.loads(workstation.run("allsource status --json --timeout 30"))
        return [node["state"] for node in status["nodes"]] == ["up"] * 3

    with Network(tmp_path) as network:
        workstation = network.boot_workstation()
        machines = {name: network.boot(name) for name in NAMES}
        (export,) = re.findall(r"export ALLSOURCE_SECRET=.*", workstation.run(init))
        token = workstation.run(f"{export} && printenv ALLSOURCE_SECRET")
        workstation.environment["ALLSOURCE_SECRET"] = token.strip()
        workstation.run(copy)
        assert [path.name for path in machines["db2"].home.rglob("*.key")] == ["n2.key"]

        # No name resolves until all nodes listen.
        nodes = {name: machine.start(start, log(name)) for name, machine in machines.items()}
        wait(lambda: all("listening" in log(name).read_text() for name in NAMES), "the nodes to listen")
        publish_names()
        checked = workstation.run(check)
        assert '{"status":"ready"}' in checked
        assert '"world"' in checked

        # Both IP families are served, and only with TLS and a credential.
        curl = "curl -sgk -o /dev/null -w '%{http_code}' "
        has_ipv6 = "::1" in machines["db1"].run("ip address show lo")
        for host in ["127.0.0.1", "[::1]"] if has_ipv6 else ["127.0.0.1"]:
            assert machines["db1"].run(f"{curl} https://{host}:8101/v1/streams/hello/events") == "401"
        assert workstation.run(f"{curl} http://db1.example.com:8101/health/ready") == "400"

        (workstation.home / "writer.py").write_text(WRITER)
        writer = workstation.start("python writer.py", written)
        wait_for_appends("with three machines")
        network.crash(machines["db2"])
        wait_for_appends("without db2")

        old_address = network.addresses["db2"]
        machines["db2"] = network.boot("db2")
        assert network.addresses["db2"] != old_address
        machines["db2"].start(start, log("db2"))
        publish_names()
        wait(all_are_up, "db2 to return")

        # Without db1, every quorum needs db2 at its new address.
        nodes["db1"].terminate()
        assert nodes["db1"].wait(PATIENCE_S) == 0
        wait_for_appends("without db1")
        assert "all is well" in machines["db1"].run(verify)

        writer.kill()
        writer.wait()
        (workstation.home / "reader.py").write_text(READER)
        stored = json.loads(workstation.run("python reader.py db2.example.com:7101"))
        assert stored.keys() == acknowledged().keys()
        for stream, count in acknowledged().items():
            assert stored[stream] in (list(range(count)), list(range(count + 1))), stream
        assert not [name for name in NAMES if "loopback" in log(name).read_text()]
