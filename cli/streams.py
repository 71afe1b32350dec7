"""`allsource streams`: lists streams."""

from __future__ import annotations

import click

from allsource.cli.loop import run_loop
from allsource.cli.output import echo, echo_json
from allsource.cli.targets import Target, target_options
from allsource.client.arguments import Consistency
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.printable import printable
from allsource.storage.model.times import rfc3339

_PAGE = 1000


@click.command()
@target_options
@click.argument("prefix", default="")
@click.option("--after", default="", help="Start after this stream name, which need not exist.")
@click.option("--limit", type=click.IntRange(1), help="Maximum number of streams; all by default.")
@click.option("--partition", type=click.IntRange(0), help="Only streams in this partition.")
@click.option("--local", is_flag=True, help="Read from any replica; the result may be stale.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def streams(
    target: Target,
    prefix: str,
    after: str,
    limit: int | None,
    partition: int | None,
    local: bool,
    as_json: bool,
) -> int:
    """List streams, sorted by name.

    With PREFIX, lists only the streams whose names start with it. Each line shows a stream's version, the
    time of its newest event, and its name. If earlier events were deleted, the first version follows.
    """
    run_loop(_list(target, prefix, after, limit, partition, "local" if local else "linearizable", as_json))
    return 0


async def _list(
    target: Target,
    prefix: str,
    after: str,
    limit: int | None,
    partition: int | None,
    consistency: Consistency,
    as_json: bool,
) -> None:
    left = limit
    async with target.connect() as client:
        while left is None or left > 0:
            most = _PAGE if left is None else min(left, _PAGE)
            found = await client.list_streams(
                partition=partition, prefix=prefix, after=after, limit=most, consistency=consistency
            )
            for info in found:
                _show(info, as_json)
            if len(found) < most:
                return
            after = found[-1].stream
            left = None if left is None else left - len(found)


def _show(info: StreamInfo, as_json: bool) -> None:
    if not as_json:
        first = f"\tfrom version {info.first_version}" if info.first_version > 1 else ""
        echo(f"{info.current_version}\t{rfc3339(info.updated_us)}\t{printable(info.stream)}{first}")
        return
    echo_json(
        {
            "stream": info.stream,
            "partition": info.partition,
            "first_version": info.first_version,
            "current_version": info.current_version,
            "created_at": rfc3339(info.created_us),
            "updated_at": rfc3339(info.updated_us),
        }
    )
