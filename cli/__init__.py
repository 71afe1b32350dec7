"""The `allsource` command.

Commands reach a cluster only as users do, through `allsource.client` and the HTTP API, so a drill tests
what users get. Nothing that a node needs in order to serve belongs here.

Commands, by package:
- `events`, `consumers`, `deletion`, `transfer` (tail, export, import)
- `init`, `nodes`, `launch`, `members` (cluster), `certs`, `users`
- `backup`, `recovery`
- `drill`, `bench`

Shared code:
- `app` dispatches and reports errors; `loop` runs the event loop
- `options` has the conventions that all commands follow; `config_file` finds the config file
- `targets` and `web` connect to a cluster, `admin` calls its HTTP API, and `users_api` its routes for users
- `standalone` queries a store without nodes, which is a `database` or a `directory`; `database_rules` says
  which commands work on one; `server_quotas` refuses the quotas that `serve` cannot enforce
- `control` runs nodes as local processes
- `output` and `numbers` format output; `file_locks` locks files
- `output_disk` keeps a backup or an export from filling a node's disk
- `event_text` parses and formats events
- `readable` narrows a read of all streams to a user's grants; `by_namespace` selects a namespace's streams
- `cut` finds a consistent cut
- `preflight` runs checks before a node starts

Each command is imported on first use, so a node does not load the others. Results go to standard output, as
JSON with `--json`; progress and errors go to standard error. The exit status is 0 only on success, and
tracebacks are hidden by default.
"""

import gc
import os
import sys
from collections.abc import Sequence


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line and exit with its status. `arguments` defaults to `sys.argv`."""
    try:
        fill_standard_streams()
        if arguments is None and sys.argv[1:]:
            _import_command(sys.argv[1])
        from allsource.cli.app import run

        status = run(arguments)
    except KeyboardInterrupt:  # while the first modules were still being imported
        status = 130
    if arguments is None:  # the process ends; collecting its modules would add a fifth to a short command
        gc.freeze()
    raise SystemExit(status)


def _import_command(name: str) -> None:
    """Import a command while the garbage collector is paused. Modules live as long as the process does, so
    collections would only delay its start."""
    gc.disable()
    try:
        if name == "node":  # before any compiled module is imported
            from allsource.node.compiled import loading

            loading.use()
        from allsource.cli.app import preload

        preload(name)
        gc.freeze()
    finally:
        gc.enable()


def fill_standard_streams() -> None:
    """Open the null device for each standard stream that is closed (`>&-`), before anything else is opened.

    The next file would get the missing descriptor. That could be a database file, which a library then
    prints into, or the event loop, which aborts the process when it closes that descriptor. `sys.stdin`
    stays None, which tells commands that nothing is piped in.
    """
    while (number := os.open(os.devnull, os.O_RDWR)) <= 2:  # standard error is the highest
        os.set_inheritable(number, True)
    os.close(number)
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w"))  # noqa: SIM115
