"""`manage.py allsource_outbox`."""

from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser

from allsource.cli.app import run
from allsource.django.conf import database_url
from allsource.django.management.base import add_database

_FLAGS = {
    "json": "list: print one JSON object per line.",
    "all": "retry: every held row.",
    "force": "retry: ignore the expected version, and cancellations of timers that have fired.",
    "waiting": "discard: also the other rows of its stream.",
}


class Command(BaseCommand):
    """`allsource outbox`, with the database of the settings."""

    help = "List, retry or discard the rows that the store has rejected, as `allsource outbox` does."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("action", choices=["list", "retry", "discard"])
        parser.add_argument("row", type=int, nargs="?")
        for name, text in _FLAGS.items():
            parser.add_argument(f"--{name}", action="store_true", help=text)
        add_database(parser)

    def handle(self, *_: Any, **options: Any) -> None:
        row = [] if options["row"] is None else [str(options["row"])]
        flags = [f"--{name}" for name in _FLAGS if options[name]]
        try:
            url = database_url(options["database"])
        except ImproperlyConfigured as error:
            raise CommandError(str(error), returncode=2) from None
        if status := run(["outbox", options["action"], url, *row, *flags]):
            raise CommandError(f"{options['action']} has failed", returncode=status)
