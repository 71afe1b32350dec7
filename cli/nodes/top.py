"""`allsource top`: shows `GET /v1/cluster/top`, once or until Ctrl-C."""

import asyncio
import sys
import textwrap
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from http import HTTPStatus
from typing import Any

import click

from allsource.cli.admin import AdminClient, AdminError
from allsource.cli.loop import run_loop
from allsource.cli.numbers import show_rate
from allsource.cli.options import json_option
from allsource.cli.output import echo, echo_json, plain_table
from allsource.cli.targets import Target, target_options
from allsource.cluster.protocol.user_proof import read_access_token
from allsource.storage.model.printable import printable

REFRESH_S = 2.0
_TIMEOUT_S_MAX = 60
"""The longest timeout that the HTTP API accepts."""
_PEERS_SHOWN = 3
_LISTS = {
    "users": ("user",),
    "clients": ("client", "address", "user"),
    "streams": ("stream", "partition"),
    "partitions": ("partition", "leader"),
}
_RATES = ("share", "req/s", "appended/s", "read/s", "KiB/s", "errors/s")
_TIMES = {
    "loop_delay_ms": "delay",
    "sync_now_ms": "sync now",
    "sync_p50_ms": "sync p50",
    "sync_p99_ms": "sync p99",
    "commit_p99_ms": "commit p99",
}


class _NoReport(click.ClickException):
    """No node gave a report, but one may later."""


@click.command()
@target_options
@json_option()
@click.option("--once", is_flag=True, help="Print once, as in a pipe.")
@click.option(
    "--limit", type=click.IntRange(1, 100), default=5, show_default=True, metavar="N", help="Rows per list."
)
def top(target: Target, as_json: bool, once: bool, limit: int) -> None:
    """Show who causes the load, and which node is slow.

    It uses the HTTP API. In a terminal, it refreshes until Ctrl-C.
    """

    async def show() -> None:
        addresses = deque(target.http_addresses or await _http_addresses(target))
        # The client secret gives no access to this route, so sending it would only expose it.
        web = target.web if read_access_token(target.web.token) else target.web._replace(token="")
        async with AdminClient(web, target.timeout_s) as admin:
            timeout_ms = round(1000 * min(target.timeout_s, _TIMEOUT_S_MAX))
            path = f"/v1/cluster/top?rows={limit}&timeout={timeout_ms}ms"
            ask = partial(_ask, admin, addresses, path)
            load = await ask()
            if as_json:
                echo_json(load)
            elif once or not sys.stdout.isatty():
                echo("\n".join(lines_of(load, limit)))
            else:
                await _refresh(load, ask, limit)

    run_loop(show())


async def _http_addresses(target: Target) -> list[str]:
    async with target.connect() as client:
        view = await client.cluster()
    return [node["http_address"] for node in sorted(view["nodes"], key=lambda n: n["id"] != view["node"])]


async def _ask(admin: AdminClient, addresses: deque[str], path: str) -> dict[str, Any]:
    """The report of the first node that gives one. That node stays first in `addresses`."""
    reasons = []
    for address in list(addresses):
        try:
            return await admin.request_json("GET", address, path)
        except AdminError as error:
            if error.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                raise
            reasons.append(f"{address}: {error.message}")
        addresses.rotate(-1)
    raise _NoReport(f"no node reports the load ({'; '.join(reasons)})")


async def _refresh(load: dict[str, Any], ask: Callable[[], Awaitable[dict[str, Any]]], limit: int) -> None:
    from rich.live import Live
    from rich.text import Text

    updated, failure = time.strftime("%X"), ""
    with Live(auto_refresh=False, vertical_overflow="crop") as live:
        while True:
            lines = screen_of(load, limit, f"Updated at {updated}{failure}", *live.console.size)
            live.update(Text("\n".join(lines), no_wrap=True, overflow="ellipsis"), refresh=True)
            await asyncio.sleep(REFRESH_S)
            try:
                load, updated, failure = await ask(), time.strftime("%X"), ""
            except _NoReport as error:
                failure = f". STALE: {printable(error.message)}"


def screen_of(load: dict[str, Any], limit: int, title: str, width: int, height: int) -> list[str]:
    """As much of a report as fits a terminal. The lists shrink first, then the table of nodes and the
    findings. The caller cuts wide rows."""
    summary = [part for line in (title, *_summary(load)) for part in textwrap.wrap(line, max(width, 1))]
    for rows in range(limit, 0, -1):
        if len(lines := [*summary, *_tables(load, rows)]) < height:
            return lines
    busiest = sorted(load["nodes"], key=lambda node: -(node["loop_load"] or 0))
    tables = [line for line in _tables(load | {"nodes": busiest}, 1) if line]
    nodes, lists = tables[: len(busiest) + 1], tables[len(busiest) + 1 :]
    room = height - 1 - len(lists)
    nodes = nodes[: max(2, room - len(summary))]
    lines = [*summary[: max(2, room - len(nodes))], *nodes, *lists]
    return [*lines[: height - 1], "To see more, enlarge the terminal or use --once."]


def lines_of(load: dict[str, Any], limit: int) -> Iterator[str]:
    """A report as printable lines, with at most `limit` rows in each list."""
    yield from _summary(load)
    yield from _tables(load, limit)


def _summary(load: dict[str, Any]) -> Iterator[str]:
    requests, appended, read, *_ = _rates(load["per_s"])
    yield f"Last minute: requests {requests}/s, events appended {appended}/s, events read {read}/s"
    yield from (f"* {printable(finding)}" for finding in load["findings"])


def _tables(load: dict[str, Any], limit: int) -> Iterator[str]:
    yield ""
    yield from plain_table(
        ("node", "loop", *_TIMES.values(), "round trips"), [*map(_node_row, load["nodes"])]
    )
    for name, fields in _LISTS.items():
        rows = [
            [f"{row['share']:.0%}", *_rates(row["per_s"]), *(_cell(row, field) for field in fields)]
            for row in load[name][:limit]
        ]
        if rows:
            yield ""
            yield from plain_table((*_RATES, *fields), rows)


def _cell(row: dict[str, Any], field: str) -> str:
    return printable(str(row.get(field, "(needs the role admin)" if field == "stream" else ""))) or "-"


def _rates(per_s: dict[str, float]) -> list[str]:
    counts = per_s["requests"], per_s["events_appended"], per_s["events_read"]
    return list(map(_number, (*counts, per_s["bytes"] / 1024, per_s["errors"])))


def _node_row(node: dict[str, Any]) -> list[str]:
    slowest = sorted(node["round_trips_ms"].items(), key=lambda trip: -trip[1])[:_PEERS_SHOWN]
    return [
        node["id"],
        "-" if node["loop_load"] is None else f"{node['loop_load']:.0%}",
        *("-" if node[field] is None else f"{_number(node[field])}ms" for field in _TIMES),
        ", ".join(f"{peer} {_number(ms)}ms" for peer, ms in slowest) or "-",
    ]


def _number(value: float) -> str:
    return show_rate(value) if value >= 10 else f"{round(value, 2):.2g}"
