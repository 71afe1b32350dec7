"""`allsource streams`: lists streams."""

import click

from allsource.cli.loop import run_loop
from allsource.cli.options import (
    ACTION_WORDS,
    PREFIX,
    QUERY_WORDS,
    json_option,
)
from allsource.cli.output import echo, echo_json, note
from allsource.cli.targets import Target, target_options
from allsource.client.arguments import Consistency
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.printable import printable
from allsource.storage.model.times import rfc3339

_PAGE = 1000


@click.command()
@target_options
@click.argument("prefix", type=PREFIX, default="")
@click.option("--after", default="", help="Start after this stream name, which need not exist.")
@click.option("--limit", type=click.IntRange(1), help="Maximum number of streams; all by default.")
@click.option("--partition", type=click.IntRange(0), help="Only streams in this partition.")
@click.option("--local", is_flag=True, help="Read from any replica; the result may be stale.")
@json_option("Print one JSON object per line.")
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
    consistency: Consistency = "local" if local else "linearizable"
    count = run_loop(_list(target, prefix, after, limit, partition, consistency, as_json))
    if not count and prefix in QUERY_WORDS | ACTION_WORDS:
        note(f"no stream begins with {prefix!r}, which is not a subcommand; `allsource streams` lists all")
    return 0


async def _list(
    target: Target,
    prefix: str,
    after: str,
    limit: int | None,
    partition: int | None,
    consistency: Consistency,
    as_json: bool,
) -> int:
    """Print the streams, and return their number."""
    count = 0
    async with target.connect() as client:
        while limit is None or count < limit:
            page_size = _PAGE if limit is None else min(limit - count, _PAGE)
            infos = await client.list_streams(
                partition=partition, prefix=prefix, after=after, limit=page_size, consistency=consistency
            )
            for info in infos:
                _show(info, as_json)
            count += len(infos)
            if len(infos) < page_size:
                break
            after = infos[-1].stream
    return count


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
