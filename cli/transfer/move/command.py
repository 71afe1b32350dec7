"""`allsource move`: the command and its options."""

from collections.abc import Callable
from functools import wraps
from typing import Any

import click

from allsource.cli.database_rules import refuse_memory
from allsource.cli.loop import run_loop
from allsource.cli.options import dry_run_option
from allsource.cli.output import note
from allsource.cli.standalone import require_store
from allsource.cli.targets import Target, name_store, standalone_of, target_options
from allsource.cli.transfer.move.moving import abandon_move, move_store
from allsource.client.arguments import embedded_of


def _or_abandon(command: Callable[..., int]) -> Callable[..., int]:
    """Handle `--abandon` before the options of the cluster, which it does not need."""

    @click.argument("database", metavar="STORE")
    @click.option("--abandon", is_flag=True, help="Give up an unfinished move, and allow writes again.")
    @click.option("--force", is_flag=True, help="Abandon even if the cluster may have begun to work.")
    @wraps(command)
    def run(*, database: str, abandon: bool, force: bool, **options: Any) -> int:
        if not standalone_of(database):
            raise click.UsageError("STORE must be postgresql://USER@HOST/DATABASE or rocksdb:///PATH")
        refuse_memory(database)
        if force and not abandon:
            raise click.UsageError("--force needs --abandon")
        if abandon and options["dry_run"]:
            raise click.UsageError("--abandon has no dry run; `allsource status` shows an unfinished move")
        if abandon and (options["config"] or options["nodes"]):
            note("allsource: warning: ignoring --config and --node, because --abandon changes no cluster")
        name_store(Target((database,), ""))
        run_loop(require_store(database))
        if not abandon:
            return command(database=database, **options)
        run_loop(abandon_move(database, force=force))
        return 0

    return run


@click.command()
@_or_abandon
@target_options
@click.option(
    "--marks",
    type=click.Choice(["copy", "drop"]),
    help="What to do with the application's own marks, if it has any. Copies keep their values.",
)
@dry_run_option("what prevents the move and how long it would stop the writes")
def move(target: Target, database: str, marks: str | None, dry_run: bool) -> int:
    """Move a store without nodes to a cluster or a database.

    STORE is the application's postgresql:// or rocksdb:// address. The options name an empty cluster,
    where the command needs the client secret or a user with all roles. Events keep their ids, versions and
    times, and get new positions. Deletions, timers, retention policies and consumer groups move too, and
    read models need no rebuild. A directory can also move to a database: pass its address as --node.

    First stop the application, and `allsource serve`, which also fires timers. The command refuses while a
    group has a member, an unhandled event or a parked one, or an outbox in the store's database has a row.
    Otherwise it makes the old store read-only, and copies it, which takes minutes for a million events. On
    a database, --dry-run works while the application runs.

    If the command is interrupted, run it again. When it has succeeded, start the application with the
    new address.
    """
    if target.is_embedded or (target.database and not embedded_of(database)):
        raise click.UsageError(
            "the destination must be a cluster: pass its --config, or --node HOST:PORT. Only a directory"
            " can also move to a database"
        )
    run_loop(move_store(database, target, marks, dry_run=dry_run))
    return 0
