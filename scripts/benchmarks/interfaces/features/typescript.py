"""The TypeScript client in Node.js. Its memory includes its input."""

import shutil
from pathlib import Path

from scripts.benchmarks.interfaces.inputs import json_lines
from scripts.benchmarks.interfaces.meter import Cost
from scripts.benchmarks.interfaces.programs import program
from scripts.benchmarks.interfaces.rows import expect, row
from scripts.benchmarks.interfaces.setup import Setup, expect_events, unique
from tests.support.toolchains import node, npm, run


async def build(setup: Setup) -> Path:
    """The checkout's library, built in a copy so that the checkout does not change."""
    built = shutil.ignore_patterns("node_modules", "dist", "build")
    copy = shutil.copytree(setup.checkout / "clients/typescript", setup.new_path(), ignore=built)
    run(npm(), "ci", "--include=dev", "--ignore-scripts", "--prefer-offline", "--no-audit", cwd=copy)
    run(npm(), "exec", "--", "tsc", "-p", "tsconfig.build.json", "--noCheck", cwd=copy)
    return copy / "dist/index.js"


@row("plain.node_parse", warm=False, job="parse")
@row("ts.append", "client.append", warm=False, job="append")
@row("ts.append_list", "client.batch", warm=False, job="appendList")
@row("ts.read_all", "plain.node_parse", warm=False, job="readAll")
@row("ts.subscribe", "plain.node_parse", warm=False, job="subscribe")
@row("ts.consume", "plain.node_parse", warm=False, job="consume")
async def typescript(setup: Setup, n: int, job: str) -> Cost:
    """The TypeScript client, which also encodes or parses the data. The baseline is `JSON.parse`."""
    library, name, appends = await setup.once("typescript", lambda: build(setup)), unique(), "append" in job
    store = None if job == "parse" else await (setup.writable() if appends else setup.loaded(n))
    source = json_lines(setup, n) if appends or not store else ""
    words = (Path(__file__).with_suffix(".mjs"), library, job, store.url if store else "http://127.0.0.1")
    cost, output = await program(setup, n, node(), *words, source, name, n, node=store)
    cost.client_s, count = map(float, output.split())
    expect(count, n)
    if appends:
        await expect_events(store, name, n)
    return cost
