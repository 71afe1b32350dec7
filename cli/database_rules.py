"""Which commands accept a database or a directory in `--node`, and how errors hide a password."""

import re
from collections.abc import Sequence
from itertools import pairwise

import click

NODE_VARIABLE = "ALLSOURCE_NODE"

CREATE_A_STORE = frozenset({"append", "import", "move", "relay"})
"""The other commands refuse a schema or a path without a store, because its name may be mistyped."""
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

_NO_NODE = "A directory needs no node: pass its address to `Client`, or to `allsource serve`"
_FROM_BACKUP = "Pass a backup's address to `allsource export`, and import its streams with --undelete"
_BY_SERVE = "A directory has only the permissions of its files; `allsource serve` adds users and TLS"
DIRECTORY_NEEDS_NODES = {
    **dict.fromkeys(("init", "launch", "node", "compile"), _NO_NODE),
    **dict.fromkeys(("certs", "users"), _BY_SERVE),
    **dict.fromkeys(("extract", "undelete"), _FROM_BACKUP),
    **dict.fromkeys(("top", "drill", "bench"), "Start a cluster with `allsource launch`"),
    "cluster": "`allsource status` shows a directory, and `allsource move` takes it to a cluster",
    "config": "A directory takes its settings in its address",
    "namespaces": "Give each team a directory of its own",
    "checkpoint": "`allsource backup` takes a checkpoint of a directory",
    "verify": "Pass the directory's path as --data-dir",
    "restore": "Pass the path of the new directory as --data-dir",
    "unsafe-recover": "Restore a backup with `allsource restore DEST --data-dir PATH`",
}
"""The same for a directory."""

_PASSWORDS = re.compile(r"://[^:/]*(:.+@)|(password\s*=\s*(?:'(?:[^'\\]|\\.)*'|\S+))")


def check_command(name: str, arguments: Sequence[str]) -> None:
    """Raise `UsageError` if `--node` names a standalone store for a command that needs nodes."""
    nodes = [value for option, value in pairwise(arguments) if option == "--node"]
    nodes += [word.removeprefix("--node=") for word in arguments if word.startswith("--node=")]
    if name not in NEED_NODES or not nodes:
        return
    from allsource.client.arguments import database_of, embedded_of  # a node starts without the client

    for kind, names, instead in (
        ("database", database_of, NEED_NODES),
        ("directory", embedded_of, DIRECTORY_NEEDS_NODES),
    ):
        if name in instead and any(map(names, nodes)):
            raise click.UsageError(
                f"`allsource {name}` is for the nodes of a cluster, and --node names a {kind}."
                f" {instead[name]}"
            )


def is_memory(address: str) -> bool:
    """Whether the address is that of a store in memory."""
    return address.strip().lower().startswith("memory://")


def refuse_memory(address: str) -> None:
    """Raise `UsageError` for a store in memory, which would begin empty and end with the command."""
    if is_memory(address):
        raise click.UsageError(
            "a store in memory belongs to the process that has opened it, so only `allsource serve` takes"
            " memory://. Keep the store in a directory: rocksdb:///PATH"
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


def needs_cluster(*, is_directory: bool) -> bool:
    """Whether the running command's `--node` cannot be such a store. That of `move` is the destination."""
    name = _name_of(click.get_current_context()).partition(" ")[0]
    return name == "move" or name in (DIRECTORY_NEEDS_NODES if is_directory else NEED_NODES)


def _name_of(context: click.Context) -> str:
    return context.command_path.removeprefix(context.find_root().command_path).strip()


def without_passwords(message: str, arguments: Sequence[str]) -> str:
    """The message without the arguments' passwords. click quotes an argument that is in the wrong place."""
    for argument in arguments:
        for in_url, parameter in _PASSWORDS.findall(argument):
            found, hidden = in_url or parameter, ":***@" if in_url else "password=***"
            message = message.replace(found, hidden).replace(repr(found)[1:-1], hidden)
    return message
