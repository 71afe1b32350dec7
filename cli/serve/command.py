"""The command `serve`."""

import os
import secrets
from dataclasses import replace
from pathlib import Path

import click

from allsource.cli.config_file import CONFIG_VARIABLE, EXISTING_FILE, LOCAL_CONFIG, find_config
from allsource.cli.database_rules import is_memory
from allsource.cli.loop import run_loop
from allsource.cli.output import note
from allsource.cli.server_quotas import check_users_file
from allsource.cli.standalone import require_store
from allsource.cli.targets import NODE_VARIABLE, nodes_in_environment, standalone_of
from allsource.config.file_permissions import exposures
from allsource.config.server import ServerSettings, lists_nodes, load_server_settings
from allsource.config.values import EXAMPLE_SECRET, is_loopback
from allsource.storage.platform import require_posix


@click.command()
@click.option(
    "--node",
    metavar="URL",
    help="The store: postgresql://USER@HOST/DATABASE, rocksdb:///PATH, or memory:// for an empty one that"
    f" ends with the server. By default ${NODE_VARIABLE}.",
)
@click.option(
    "--config",
    type=EXISTING_FILE,
    help="A config file with a node's sections auth, tls, http, limits and log; by default"
    f" ${CONFIG_VARIABLE}, then ./{LOCAL_CONFIG} unless that lists nodes.",
)
@click.option(
    "--host",
    default="127.0.0.1",
    show_default=True,
    help="The address to listen on. Any but a loopback address needs TLS, and users or a client secret.",
)
@click.option(
    "--port", type=click.IntRange(0, 65535), default=8101, show_default=True, help="The port to listen on."
)
@click.option("--create", is_flag=True, help="Create the store if the schema or the path has none.")
@click.option("--read-only", is_flag=True, help="Write nothing to the store.")
def serve(
    node: str | None, config: Path | None, host: str, port: int, *, create: bool, read_only: bool
) -> None:
    """Serve the HTTP API and the console of a store without nodes.

    It also serves health probes and metrics, fires timers and runs retention. SIGTERM or Ctrl-C shuts it
    down gracefully. Without users or a client secret, it prints a link with a token for this run, or
    outside a terminal the name of a private file with that link.

    A directory has one process at a time, so the application cannot open it while it is served.
    """
    require_posix("`allsource serve`")
    if not (url := standalone_of(nodes_in_environment() if node is None else (node,))):
        raise click.UsageError(
            "pass the store as --node postgresql://USER@HOST/DATABASE or rocksdb:///PATH, or in"
            f" ${NODE_VARIABLE}. The nodes of a cluster serve HTTP themselves"
        )
    create = create or is_memory(url)
    if create and read_only:
        raise click.UsageError("--read-only writes nothing, so it cannot --create a store or use memory://")
    file = config or _default_config()
    settings = load_server_settings(file)
    if not read_only:
        check_users_file(settings)
    warnings = [*settings.warnings, *(exposures(file) if file else ())]
    if not is_loopback(host):
        _require_protection(settings, host)
    token = "" if settings.has_credentials or settings.allows_anonymous else secrets.token_hex(16)
    settings = replace(settings, client_secret=settings.client_secret or token)
    if not create:
        run_loop(require_store(url, advice="To create a store there, pass --create"))
    from allsource.cli.serve.server import run_server  # large, and only for POSIX

    run_server(url, settings, host, port, read_only=read_only, warnings=warnings, token=token)


def _default_config() -> Path | None:
    """A cluster's file in the directory is passed over. One that the variable names fails to load."""
    file = find_config(example=False)
    if file is None or os.environ.get(CONFIG_VARIABLE) or not lists_nodes(file):
        return file
    note(f"allsource: warning: {file} is a cluster's config file, so its users and settings do not apply")
    return None


def _require_protection(settings: ServerSettings, host: str) -> None:
    if settings.allows_anonymous or not settings.has_credentials:
        raise click.UsageError(
            f"--host {host} needs users or a client secret. Set `auth.users_file` or `client_secret` in a"
            " config file, without `auth.anonymous: allow`"
        )
    if settings.client_secret.startswith(EXAMPLE_SECRET):
        raise click.UsageError(f"--host {host} needs a `client_secret` of your own; the example is public")
    if (settings.tls.is_optional or not settings.tls.is_on) and not settings.insecure:
        raise click.UsageError(
            f"--host {host} needs TLS, or others on the network could read tokens and events. Set `tls` in"
            " the config file, or `insecure: true` if a proxy ends TLS or nobody else uses the network"
        )
