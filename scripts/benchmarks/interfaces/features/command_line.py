"""The `allsource` command."""

import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pyarrow
from pyarrow import parquet

from scripts.benchmarks.interfaces.inputs import csv_file, json_lines
from scripts.benchmarks.interfaces.meter import Cost, meter
from scripts.benchmarks.interfaces.programs import program, short_program
from scripts.benchmarks.interfaces.rows import ONCE, expect, row
from scripts.benchmarks.interfaces.samples import PREFIXES, SHORT, count_sampled
from scripts.benchmarks.interfaces.setup import Setup, append_each, expect_events, unique
from scripts.benchmarks.shared import configure, running

ALLSOURCE = Path(sys.executable).with_name("allsource")
START = {"baseline": "plain.cli_libraries", "per": "start", "warm": False}
COLUMNS = ("types", "data", "metadata", "streams", "versions", "positions", "labels")


@row("cli.help", **START, sizes=ONCE, words="--help")
@row("cli.version", **START, sizes=ONCE, words="--version")
@row("cli.append", **START, words='append {new} {{"total":42}}')
@row("cli.read", **START, words="read {stream}")
@row("cli.find", **START, words="find --label {label}")
@row("cli.tail", **START, words="tail")
@row("cli.status", **START, words="status")
@row("cli.groups", **START, words="groups list")
async def short_commands(setup: Setup, n: int, words: str) -> Cost:
    """A command that does little. The size is that of the store."""
    node = None if n == 1 else await (setup.writable() if "{new}" in words else setup.loaded(n))
    names = {"new": unique(), "stream": setup.short_streams(n)[0], "label": setup.samples(n)[0].labels[0]}
    arguments = words.format_map(names).split()
    cost, output = await short_program(setup, ALLSOURCE, *arguments, node=node)
    expect(bool(output) or words == "groups list", True)
    return cost


@row("cli.read_all", "client.scan", warm=False, words="read --all-streams")
@row("cli.read_all_json", "client.scan", warm=False, words="read --all-streams --json")
@row("cli.tail_all", "client.scan", warm=False, words="tail --from start")
@row("cli.export", "client.scan", warm=False, words="export -")
@row("cli.streams", "client.list_streams", per="stream", warm=False, words="streams")
async def printing(setup: Setup, n: int, words: str) -> Cost:
    """Prints all events, or all streams, into a file."""
    arguments, units = words.split(), len(setup.lengths(n)) if words == "streams" else n
    cost, output = await program(setup, units, ALLSOURCE, *arguments, node=await setup.loaded(n))
    expect(min(output.count(b"\n"), units), units)  # headings and summaries add lines
    return cost


@row("plain.parquet")
async def plain_parquet(setup: Setup, n: int) -> Cost:
    """Scans pages, and writes their columns with pyarrow."""
    node = await setup.loaded(n)
    async with node.client() as client:
        with meter(n, node.pids) as cost:
            batches = [page.batch() async for page in client.scan_pages()]
            table = pyarrow.table(
                {name: [v for b in batches for v in getattr(b, name)] for name in COLUMNS}
            )
            parquet.write_table(table, setup.new_path(), compression="zstd")
    expect(count_sampled(table["streams"].to_pylist()), n)
    return cost


@row("cli.parquet", "plain.parquet", warm=False)
async def export_parquet(setup: Setup, n: int) -> Cost:
    """Exports the store as Parquet files."""
    node, target = await setup.loaded(n), setup.new_path()
    cost, _ = await program(setup, n, ALLSOURCE, "export", "--format", "parquet", target, node=node)
    expect(min(sum(parquet.read_metadata(file).num_rows for file in target.rglob("*.parquet")), n), n)
    return cost


@row("cli.import_jsonl", "client.append", warm=False, form="jsonl")
@row("cli.import_csv", "client.append", warm=False, form="csv")
@row("cli.import_export", "client.append", warm=False, form="export")
async def importing(setup: Setup, n: int, form: str) -> Cost:
    """Imports JSON lines, CSV or an export into an empty node."""
    if form == "export":
        words = [setup.new_path(), "--new-times"]
        await program(setup, n, ALLSOURCE, "export", words[0], node=await setup.loaded(n))
    elif form == "csv":
        words = [csv_file(setup, n), "--stream", "account", "--type", "kind", "--id", "number"]
    else:
        words = [json_lines(setup, n)]
    async with setup.nodes() as node:
        cost, _ = await program(setup, n, ALLSOURCE, "import", *words, node=node)
        await expect_events(node, "", n)
    return cost


@row("cli.append_lines", "client.batch", (200, 3_000), warm=False)
async def append_lines(setup: Setup, n: int) -> Cost:
    """Appends the lines of standard input to one stream, atomically."""
    node, stream, lines = await setup.writable(), unique(), json_lines(setup, n, with_streams=False)
    words = ("append", stream, "--lines", "--timeout", "60s")
    cost, _ = await program(setup, n, ALLSOURCE, *words, node=node, stdin=lines)
    await expect_events(node, stream, n)
    return cost


async def back_up(setup: Setup, n: int) -> tuple[Cost, Path]:
    node, backup = await setup.loaded(n), setup.new_path()
    return (await program(setup, n, ALLSOURCE, "backup", backup, node=node))[0], backup


async def restore(setup: Setup, n: int) -> tuple[Cost, Path]:
    """Its count of the events checks the backup too."""
    (_, backup), config = (
        await setup.once(("backup", n), lambda: back_up(setup, n)),
        setup.new_config().config,
    )
    configure(config, cluster_name="restored")
    cost, _ = await program(setup, n, ALLSOURCE, "restore", backup, "--into", config)
    async with running(config) as (cluster, client):
        await expect_events(client, "", n)
        await cluster.stop()
    return cost, config


@row("cli.backup", "client.scan", warm=False, step=back_up)
@row("cli.restore", "client.scan", warm=False, step=restore)
async def backups(setup: Setup, n: int, step: Callable[[Setup, int], Awaitable[tuple[Cost, Path]]]) -> Cost:
    """Makes a backup of the store, or restores one into a data directory."""
    return (await step(setup, n))[0]


@row("cli.verify", "client.scan", warm=False)
async def verifying(setup: Setup, n: int) -> Cost:
    """Verifies a restored data directory."""
    _, config = await setup.once(("restored", n), lambda: restore(setup, n))
    return (await program(setup, n, ALLSOURCE, "verify", config, "--id", "n1"))[0]


@row("cli.delete", "client.append", per="stream", warm=False, scavenge=False)
@row("cli.scavenge", "client.scan", warm=False, scavenge=True)
async def deleting(setup: Setup, n: int, scavenge: bool) -> Cost:
    """Deletes the short streams by their prefix, or scavenges what background work has left of them."""
    short = [name for name in setup.lengths(n) if name.startswith(SHORT)]
    async with setup.nodes() as node:
        async with node.client() as client:
            await append_each(client, setup.samples(n))
        cost, _ = await program(
            setup, len(short), ALLSOURCE, "delete", "--prefix", SHORT, "--yes", node=node
        )
        if scavenge:
            cost, _ = await program(setup, n, ALLSOURCE, "scavenge", "--wait", node=node)
        async with node.client() as client:
            expect(len([1 async for _ in client.scan(prefix=PREFIXES)]), n - setup.events_in(n, short))
    return cost
