"""`allsource relay` and `allsource outbox`: move the rows of an outbox, and resolve those that are held."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import click

from allsource.cli.consumers.worker import process_options
from allsource.cli.loop import run_loop
from allsource.cli.options import json_option
from allsource.cli.output import echo_json, echo_table, note, say
from allsource.cli.targets import Target, target_options
from allsource.outbox import HeldRows
from allsource.outbox.term import LOG
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.worker.process import run_worker
from allsource.worker.relays import relay_target

_ROW = click.IntRange(1, NUMBER_MAX)


@click.command()
@target_options
@click.argument("url")
@click.option("--once", is_flag=True, help="Exit when no row is left to send, with 1 if one is held.")
@process_options
def relay(target: Target, url: str, once: bool, **options: Any) -> int:
    """Move the rows of an outbox into the store.

    URL is the application's database: postgresql://USER@HOST/DATABASE or sqlite:///FILE. Give a password in
    $PGPASSWORD or ~/.pgpass, where other users cannot see it.

    Each committed append is stored exactly once, in the store of the outbox's first relay. Several relays
    may run, of which one is active. A relay waits out outages of the database and the cluster. SIGTERM and
    Ctrl-C let the appends in flight finish.
    """
    opened = asynccontextmanager(relay_target(target.connect(), url, once=once))

    async def relay() -> AsyncIterator[object]:  # the worker names the job after this function
        LOG.info("using %s", target.description)
        async with opened() as job:
            yield job

    return run_worker([relay], **options)


@click.group()
def outbox() -> None:
    """List and resolve the held rows of an outbox.

    A row is held if the store has rejected it. The other rows of its stream wait until it is retried or
    discarded. URL is that of `allsource relay`.
    """


@outbox.command("list")
@click.argument("url")
@json_option("Print one JSON object per line.")
def list_held(url: str, as_json: bool) -> None:
    """List the held rows, with the store's errors."""
    rows = run_loop(HeldRows(url).list())
    if not rows:
        note("no held rows")
    elif as_json:
        for row in rows:
            echo_json({**row._asdict(), "created": row.created.isoformat()})
    else:
        cells = [
            (
                str(r.id),
                r.stream,
                r.created.isoformat(timespec="seconds"),
                str(r.waiting),
                f"{r.error} [{r.error_code}]",
            )
            for r in rows
        ]
        echo_table("held rows", ("row", "stream", "created", "waiting", "error"), cells)
        note(
            "Remove the cause and run `allsource outbox retry URL ROW`; add --force to ignore an expected"
            " version or a fired timer. `allsource outbox discard URL ROW` gives a row up."
        )


@outbox.command()
@click.argument("url")
@click.argument("row", type=_ROW, required=False)
@click.option("--all", "every", is_flag=True, help="Retry every held row.")
@click.option(
    "--force",
    is_flag=True,
    help="Ignore the expected version, and cancellations of timers that have fired.",
)
def retry(url: str, row: int | None, every: bool, force: bool) -> None:
    """Let the relay send a held row again.

    If the store rejects it again, it is held again.
    """
    if every == (row is not None):
        raise click.UsageError("give either ROW or --all")
    held = HeldRows(url)
    rows = (
        run_loop(held.retry_all(force=force)) if row is None else [run_loop(held.retry(row, force=force))]
    )
    for each in rows:
        say(f"the relay will send row {each.id} of stream {each.stream} again")
    if not rows:
        note("no held rows")


@outbox.command()
@click.argument("url")
@click.argument("row", type=_ROW)
@click.option("--waiting", is_flag=True, help="Also discard the other rows of its stream.")
def discard(url: str, row: int, waiting: bool) -> None:
    """Delete a held row, whose events are then never stored.

    The relay continues with the other rows of its stream.
    """
    held = run_loop(HeldRows(url).discard(row, waiting=waiting))
    say(
        f"discarded row {row} of stream {held.stream}"
        + (", and the stream's other rows" if waiting else "")
    )
