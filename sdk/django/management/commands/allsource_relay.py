"""`manage.py allsource_relay`."""

from typing import Any

from django.core.management.base import CommandParser

from allsource.django.management.base import ProcessCommand


class Command(ProcessCommand):
    """`allsource relay`, with the cluster and the database of the settings."""

    help = "Move the rows of the outbox into the store, as `allsource relay` does."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--once", action="store_true", help="Exit when no row is left to send, with 1 if one is held."
        )
        super().add_arguments(parser)

    def handle(self, *_: Any, **options: Any) -> None:
        self.run([], options, has_relay=True)
