"""`allsource timers`: lists pending timers."""

import click

from allsource.cli.event_text.show import timer_json, timer_line
from allsource.cli.loop import run_loop
from allsource.cli.options import PREFIX, json_option
from allsource.cli.output import echo_buffered, note
from allsource.cli.targets import Target, target_options


@click.command()
@target_options
@click.argument("stream", required=False)
@click.option("--prefix", type=PREFIX, help="Only timers of streams with this prefix.")
@json_option("Print one JSON object per line.")
def timers(target: Target, stream: str | None, prefix: str | None, as_json: bool) -> int:
    """List pending timers.

    Each line shows a timer's stream, name, due time, and the type and data of its event. With STREAM, the
    earliest comes first. Without it, the timers of all streams are listed, in no order of the streams.
    """
    if stream is not None and prefix is not None:
        raise click.UsageError("give STREAM or --prefix, not both")
    show = timer_json if as_json else timer_line

    async def list_timers() -> int:
        count = 0
        async with target.connect() as client:
            if stream is not None:
                for timer in await client.timers(stream):
                    echo_buffered(show(timer))
                    count += 1
            else:
                async for timer in client.scan_timers(prefix=prefix or ""):
                    echo_buffered(show(timer))
                    count += 1
        return count

    if not run_loop(list_timers()):
        note("no pending timers")
    return 0
