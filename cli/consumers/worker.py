"""`allsource worker`: runs an application's consumers."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from allsource.cli.targets import DurationOption
from allsource.worker.process import STOP_TIMEOUT_S, run_worker

_PROCESS_OPTIONS = (
    click.option(
        "--health",
        metavar="[HOST:]PORT",
        help="Serve /health/live, /health/ready and /metrics here. HOST is 127.0.0.1 by default.",
    ),
    click.option(
        "--stop-timeout",
        "stop_timeout_s",
        type=DurationOption(0.05, 86_400),
        default=f"{STOP_TIMEOUT_S:g}s",
        show_default=True,
        metavar="TIME",
        help="How long the work in progress may take to finish after SIGTERM or Ctrl-C.",
    ),
    click.option(
        "--log-format",
        type=click.Choice(["console", "json"]),
        default="console",
        show_default=True,
        help="Lines for people, or one JSON object per line.",
    ),
    click.option(
        "--log-level",
        type=click.Choice(["debug", "info", "warning", "error"]),
        default="info",
        show_default=True,
        help="The lowest level that is logged.",
    ),
)


def process_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options of `run_worker` that concern the process."""
    for option in reversed(_PROCESS_OPTIONS):
        command = option(command)
    return command


@click.command()
@click.argument("targets", nargs=-1, required=True, metavar="MODULE:NAME...")
@click.option(
    "--relay",
    metavar="URL",
    help="Also relay the outbox in this database, with the client of the first consumer.",
)
@process_options
def worker(targets: tuple[str, ...], **options: Any) -> int:
    """Run an application's consumers.

    NAME is a consumer, a list of consumers, or a function that returns or yields them. MODULE is imported
    from the current directory or from Python's path, and says which store to use.

    SIGTERM, SIGHUP and Ctrl-C let the events in progress finish. Another SIGTERM or Ctrl-C, at least a
    second later, does not wait. If a consumer fails, the others stop too, and the exit status is 1.
    """
    if (here := str(Path.cwd())) not in sys.path:
        sys.path.insert(0, here)
    return run_worker(targets, **options)
