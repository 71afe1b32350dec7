"""Which commands accept `--node postgresql://...`, and how errors avoid repeating its password."""

import re
from collections.abc import Sequence
from itertools import pairwise

import click

NODE_VARIABLE = "ALLSOURCE_NODE"

CREATE_A_STORE = frozenset({"append", "import", "relay"})
"""The other commands refuse a schema without a store, because its name may be mistyped."""
ONLY_READ = frozenset(
    {
        *("export", "find", "read", "retention list", "status", "streams", "tail", "timers", "why"),
        *(f"groups {verb}" for verb in ("discarded", "list", "parked", "show", "stream", "wait")),
    }
)
"""These commands, and all with `--dry-run`, get read-only sessions."""
_ONLY_READ_NODES = frozenset(
    {"backup", "backup create", "backup status", "checkpoint list", "extract", "namespaces list", "top"}
)

_NO_PROCESS = "A database needs no node: pass its address to `Client`, or to `allsource serve`"
_DUMP = "Back up a database with pg_dump"
_FROM_DUMP = "Restore a dump into another database, export its streams, and import them with --undelete"
NEED_NODES = {
    "init": _NO_PROCESS,
    "launch": _NO_PROCESS,
    "node": _NO_PROCESS,
    "compile": _NO_PROCESS,
    "cluster": "`allsource status` shows a database, and `allsource move` takes it to a cluster",
    "top": "For the load of a database, see pg_stat_activity and pg_stat_statements",
    "config": "A database takes its settings in the connection string",
    "certs": "For TLS to a database, add sslmode=verify-full to the connection string",
    "users": "Use CREATE ROLE and GRANT, or pass only the --config of `allsource serve`",
    "namespaces": "In a database, give each team a schema of its own",
    "backup": _DUMP,
    "checkpoint": _DUMP,
    "restore": "Restore a database with pg_restore",
    "extract": _FROM_DUMP,
    "undelete": _FROM_DUMP,
    "verify": "Check a database with pg_amcheck, and its streams with the view stream_health",
    "unsafe-recover": "To recover a database, promote a standby or use pg_restore",
    "drill": "To test a database's failover, promote a standby with pg_ctl",
    "bench": "Measure a database server with pgbench",
}
"""The commands that cannot work on a database, each with the alternative."""

_PASSWORDS = re.compile(r"://[^:/]*(:.+@)|(password\s*=\s*(?:'(?:[^'\\]|\\.)*'|\S+))")


def check_command(name: str, arguments: Sequence[str]) -> None:
    """Raise `UsageError` if `--node` names a database for a command that needs nodes."""
    nodes = [value for option, value in pairwise(arguments) if option == "--node"]
    nodes += [word.removeprefix("--node=") for word in arguments if word.startswith("--node=")]
    if name not in NEED_NODES or not nodes:
        return
    from allsource.client.arguments import database_of  # a node starts without the client

    if any(map(database_of, nodes)):
        raise click.UsageError(
            f"`allsource {name}` is for the nodes of a cluster, and --node names a database."
            f" {NEED_NODES[name]}"
        )


def only_reads() -> bool:
    """Whether the running command must leave a database as it is."""
    if (context := click.get_current_context(silent=True)) is None:
        return False
    return _name_of(context) in ONLY_READ or bool(context.params.get("dry_run"))


def changes_store() -> bool:
    """Whether the running command may change the store that it has selected."""
    if (context := click.get_current_context(silent=True)) is None:
        return False
    lists_checkpoints = _name_of(context) == "checkpoint" and context.params["name"] is None
    return not (only_reads() or lists_checkpoints or _name_of(context) in _ONLY_READ_NODES)


def needs_cluster() -> bool:
    """Whether the running command's `--node` cannot be a database. That of `move` is the destination."""
    return _name_of(click.get_current_context()).partition(" ")[0] in {*NEED_NODES, "move"}


def _name_of(context: click.Context) -> str:
    return context.command_path.removeprefix(context.find_root().command_path).strip()


def without_passwords(message: str, arguments: Sequence[str]) -> str:
    """The message without the arguments' passwords. click quotes an argument that is in the wrong place."""
    for argument in arguments:
        for in_url, parameter in _PASSWORDS.findall(argument):
            found, hidden = in_url or parameter, ":***@" if in_url else "password=***"
            message = message.replace(found, hidden).replace(repr(found)[1:-1], hidden)
    return message
