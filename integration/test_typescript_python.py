"""What TypeScript and Python programs must agree on, and the test node that Python runs for TypeScript."""

import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID, uuid5

import pytest

from allsource.typed import EventTypes
from tests.support.http_servers import SERVE_SLOW, Servers
from tests.support.toolchains import node, run
from tests.support.typescript import new_project

pytestmark = pytest.mark.tooling


@pytest.fixture
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return new_project(tmp_path_factory)


def output_of(project: Path, program: str, **variables: str) -> Any:
    """The JSON value that a program prints."""
    (project / "main.js").write_text(program)
    return json.loads(run(node(), "main.js", cwd=project, **variables))


def test_derived_ids_are_those_of_python(project: Path) -> None:
    cause = UUID("f81d4fae-7dec-11d0-a765-00a0c91e6bf6")
    names = ["é😀\0", *("n" * length for length in range(140))]  # around the ends of SHA-1's blocks
    program = f"""
        import {{ derivedEventId }} from "allsource";
        const names = {json.dumps(names)};
        console.log(JSON.stringify(names.map((name) => derivedEventId({{ id: "{cause}" }}, name))));
    """
    assert output_of(project, program) == [str(uuid5(cause, name)) for name in names]


@dataclass
class Paid:
    cents: int


@dataclass
class Closed:
    pass


@pytest.mark.parametrize("servers", ["node", SERVE_SLOW], indirect=True)
def test_schema_versions_are_stored_as_python_stores_them(servers: Servers, project: Path) -> None:
    types = EventTypes(require_version=True)
    types.register("Paid", version=2)(Paid)
    types.register("Closed")(Closed)
    types.upcast("Paid", 1)(lambda data: {"cents": 100 * data["units"]})
    ours = [
        types.to_event(Paid(1000)),
        types.to_event(Paid(1000), metadata={"by": "ada"}),
        types.to_event(Closed()),
    ]
    program = """
        import { Client } from "allsource";
        const client = new Client({ urls: process.env.URL, timeoutMs: 120_000 });
        await client.append("typescript", [
          { type: "Paid", data: { cents: 1000 }, schemaVersion: 2 },
          { type: "Paid", data: { cents: 1000 }, schemaVersion: 2, metadata: { by: "ada" } },
          { type: "Closed", data: {}, schemaVersion: 1 },
          { type: "Paid", data: { units: 10 }, schemaVersion: 1 },
        ]);
        const events = await client.readStream("python").toArray();
        console.log(JSON.stringify(events.map((event) => event.schemaVersion)));
    """
    with servers.in_thread(partitions=1) as store, store.blocking_client(timeout_s=120) as client:
        client.append("python", ours)
        assert output_of(project, program, URL=store.http) == [2, 2, 1]
        theirs = client.read_stream("typescript").events
    assert [event.metadata for event in theirs[:3]] == [event.metadata for event in ours]
    assert [types.to_value(event) for event in theirs] == [Paid(1000), Paid(1000), Closed(), Paid(1000)]


def test_a_test_node_starts_fires_timers_and_stops(project: Path) -> None:
    program = """
        import { Client } from "allsource";
        import { startTestNode } from "allsource/testing";
        const missing = await startTestNode({ python: "./no-python" }).catch((error) => error.message);
        const node = await startTestNode({ timeoutMs: 200_000 });
        const client = new Client({ urls: node.url, timeoutMs: 120_000 });
        const timers = [{ name: "t", delayMs: 3_600_000, event: { type: "Due", data: null } }];
        await client.append("s", { type: "Set", data: null }, { timers });
        await node.advance(3_600_000);
        const types = (await client.readStream("s").toArray()).map((event) => event.type);
        await node.stop();
        const stopped = await node.advance(1).catch((error) => error.message);
        console.log(JSON.stringify([missing, types, stopped]));
    """
    missing, types, stopped = output_of(project, program, ALLSOURCE_PYTHON=sys.executable)
    assert ("ALLSOURCE_PYTHON" in missing, types, "has ended" in stopped) == (True, ["Set", "Due"], True)
