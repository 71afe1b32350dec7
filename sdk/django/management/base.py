"""What the commands for workers and the relay share."""

from collections.abc import Mapping, Sequence
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser

from allsource.client import Client, InvalidRequest
from allsource.client.client import without_maintenance
from allsource.django.conf import client_options, database_url
from allsource.worker.process import STOP_TIMEOUT_S, run_worker, time_with_unit
from allsource.worker.relays import relay_target

_PROCESS_OPTIONS = ("health", "stop_timeout_s", "log_format", "log_level")


def add_database(parser: CommandParser) -> None:
    """Add the option that selects the outbox."""
    parser.add_argument("--database", default="default", help="The alias of the outbox's database.")


class ProcessCommand(BaseCommand):
    """A command with the options, the log and the stop of `allsource worker`."""

    def add_arguments(self, parser: CommandParser) -> None:
        add_database(parser)
        parser.add_argument("--health", metavar="[HOST:]PORT", help="Serve /health/live and /health/ready.")
        parser.add_argument(
            "--stop-timeout",
            dest="stop_timeout_s",
            type=time_with_unit,
            default=STOP_TIMEOUT_S,
            metavar="TIME",
            help="How long the work in progress may take to finish after SIGTERM or Ctrl-C, such as 30s.",
        )
        parser.add_argument("--log-format", choices=["console", "json"], default="console")
        parser.add_argument("--log-level", choices=["debug", "info", "warning", "error"], default="info")

    def run(self, targets: Sequence[object], options: Mapping[str, Any], *, has_relay: bool) -> None:
        """Run the targets and the relay until they stop. Raises `CommandError` unless that was graceful."""
        try:
            if has_relay:
                client = without_maintenance(Client(**client_options()))
                url = database_url(options["database"])
                targets = [*targets, relay_target(client, url, once=options.get("once", False))]
            status = run_worker(targets, **{name: options[name] for name in _PROCESS_OPTIONS})
        except InvalidRequest as error:
            raise CommandError(error.message, returncode=2) from None
        except ImproperlyConfigured as error:
            raise CommandError(str(error), returncode=2) from None
        if status:
            raise CommandError("the process has failed; its log has the error", returncode=status)
