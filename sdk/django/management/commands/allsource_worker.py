"""`manage.py allsource_worker`."""

from typing import Any

from django.core.management.base import CommandParser

from allsource.django.management.base import ProcessCommand


class Command(ProcessCommand):
    """`allsource worker`, after Django is set up."""

    help = "Run consumers, as `allsource worker` does."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("targets", nargs="+", metavar="MODULE:NAME", help="A consumer, or several.")
        parser.add_argument("--relay", action="store_true", help="Also run the relay of the outbox.")
        super().add_arguments(parser)

    def handle(self, *_: Any, **options: Any) -> None:
        self.run(options["targets"], options, has_relay=options["relay"])
