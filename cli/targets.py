"""The options that select a cluster and the credentials for it.

`--config FILE` selects the cluster by its config file, and `--node HOST:PORT` by a node's peer port. The
default is `$ALLSOURCE_NODE`, then the file that `config_file` finds. `--node postgresql://...` selects a
database instead, and `--node rocksdb:///path` a directory. A command that may change the store names it on
standard error.

The caller authenticates with an access token or the client secret (from `--secret-file` or the
environment), or with a certificate. Without these, the secrets in the config file are used.
"""

import os
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import wraps
from math import isnan
from pathlib import Path
from typing import Any, NamedTuple

import click

from allsource.cli.config_file import (
    CONFIG_HELP,
    EXISTING_FILE,
    addresses_in,
    find_config,
    require_config,
    share_a_node,
)
from allsource.cli.config_file import DEFAULT_CONFIG as DEFAULT_CONFIG
from allsource.cli.database_rules import (
    CREATE_A_STORE,
    changes_store,
    is_memory,
    needs_cluster,
    only_reads,
    refuse_memory,
)
from allsource.cli.database_rules import NODE_VARIABLE as NODE_VARIABLE
from allsource.cli.loop import run_loop
from allsource.cli.output import note
from allsource.cli.web import PLAIN, Web, web_of
from allsource.client import Client, tls_context
from allsource.client.arguments import database_of, embedded_of, seeds
from allsource.client.client import with_previous_secret, without_maintenance
from allsource.config.load import ConfigFault, load_settings
from allsource.config.schema import Settings
from allsource.config.server import is_server_file
from allsource.config.text_file import NotText, read_text_file, trimmed
from allsource.config.values import written_address
from allsource.storage.model.errors import InvalidRequest

SECRET_VARIABLE = "ALLSOURCE_SECRET"

_NAMES_DATABASE = re.compile(r"^[\w+]+:|(?:^|\s)(?:host|hostaddr|dbname|service)\s*=")
"""Distinguishes a connection string from other text of the form `key=value`."""
_WITH_UNIT = re.compile(r"([0-9]+|[0-9]*\.[0-9]+) ?(ms|s|secs?|seconds?|m|mins?|minutes?|h|hours?)")
_SECONDS = {"s": 1, "m": 60, "h": 3600}
_ADDRESSES_SHOWN = 3


class DurationOption(click.FloatRange):
    """A duration option: a number with a unit, such as `500ms` or `2m`. Unlike click's range, it rejects
    `nan`."""

    def __init__(
        self, low: float, high: float | None = None, *, unit_s: float = 1.0, needs_unit: bool = True
    ) -> None:
        """`unit_s` is the unit of the bounds and of the result. Unless it `needs_unit`, it is also that of
        a number that the user gives alone."""
        super().__init__(low, high)
        self._unit_s, self._needs_unit = unit_s, needs_unit

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if match := _WITH_UNIT.fullmatch(str(value).strip()):
            amount, unit = float(match[1]), match[2]
            value = (amount / 1000 if unit == "ms" else amount * _SECONDS[unit[0]]) / self._unit_s
        elif self._needs_unit and isinstance(value, str) and value.strip() != "0":
            self.fail(f"{value!r} is not a duration with its unit, like 500ms, 1.5s or 2m.", param, ctx)
        try:
            float(value)
        except ValueError:
            self.fail(f"{value!r} is not a number, or a duration like 500ms, 1.5s or 2m.", param, ctx)
        number: float = super().convert(value, param, ctx)
        if isnan(number):
            self.fail(f"{value} is not a number.", param, ctx)
        return number


class TlsFiles(NamedTuple):
    """The PEM files from the TLS options."""

    ca: Path | None = None
    """The CAs of the nodes' certificates; by default those in the config file."""
    cert: Path | None = None
    """A client certificate, which authenticates its user."""
    key: Path | None = None


NO_TLS_FILES = TlsFiles()


@dataclass(frozen=True, slots=True)
class Target:
    """A cluster to connect to, with credentials."""

    addresses: tuple[str, ...] = field(repr=False)
    secret: str = field(repr=False)
    """An access token or the client secret; empty if a certificate authenticates the user."""
    cluster_id: str = ""
    """Empty: accept any cluster that knows the secret."""
    timeout_s: float = 5.0
    web: Web = PLAIN
    """How to reach the HTTP API."""
    http_addresses: tuple[str, ...] = ()
    """The HTTP ports of those nodes that a config file lists."""
    cluster_name: str = ""
    """Empty without a config file."""
    previous_secret: str = field(default="", repr=False)
    """During a rotation, the client secret of the nodes that have not restarted yet."""
    data_dirs: tuple[tuple[str, Path], ...] = ()
    """The id and the data directory of each node that a config file lists."""
    reserve_bytes: int = 0
    """That file's `limits.disk_free_bytes_min`."""
    buffer_bytes: int = 0
    """Its `storage.write_buffer_bytes`."""

    @property
    def database(self) -> str:
        """The address of a standalone store, else "". Never print it."""
        return standalone_of(self.addresses)

    @property
    def is_embedded(self) -> bool:
        """Whether the store is in a directory or in memory."""
        return bool(embedded_of(self.addresses))

    @property
    def kind(self) -> str:
        """The word for the store in messages."""
        return "directory" if self.is_embedded else "database" if self.database else "cluster"

    @property
    def description(self) -> str:
        """The store as messages name it, without a password."""
        if is_memory(self.database):
            return "the store in memory"
        if self.is_embedded:
            from allsource.storage.local_stores import directory_address

            return f"the store in {os.path.abspath(directory_address(self.database).path)}"
        if self.database:
            from allsource.storage.postgres.target import parse_target  # other targets need no storage code

            return parse_target(self.database).description
        cluster = f"cluster {self.cluster_name!r}" if self.cluster_name else "the cluster"
        more = ", ..." if len(self.addresses) > _ADDRESSES_SHOWN else ""
        return f"{cluster} at {', '.join(self.addresses[:_ADDRESSES_SHOWN])}{more}"

    def connect(self) -> Client:
        """A client that fires no timers; use it as an async context manager."""
        if self.database:
            return without_maintenance(
                Client(self.database, timeout_s=self.timeout_s), only_reads=only_reads()
            )
        client = Client(
            self.addresses,
            secret=self.secret,
            cluster_id=self.cluster_id,
            timeout_s=self.timeout_s,
            tls=self.web.tls,
        )
        return with_previous_secret(client, self.previous_secret)


def standalone_of(nodes: object) -> str:
    """The address of a database, a directory or a store in memory that the nodes are, or ""."""
    return embedded_of(nodes) or database_of(nodes)


def connect(settings: Settings) -> Client:
    """A client for the cluster with these settings; use it as an async context manager."""
    return _target_of(settings).connect()


def name_store(store: Target | Settings) -> None:
    """Say which store the running command has selected, if it may change that store."""
    if isinstance(store, Settings):
        store = Target(_addresses_of(store), "", cluster_name=store.cluster_name)
    if changes_store():
        note(f"allsource: using {store.description}")


def name_store_of(client: Client) -> None:
    """`name_store` for an application's client. Raises `UsageError` if the command would change another
    store than the variable's."""
    own = Target(tuple(written_address(*seed) for seed in client._seeds) or (client._database,), "")
    named = Target(nodes_in_environment(), "")
    is_same = share_a_node(named.addresses, own.addresses) or named.description == own.description
    if named.addresses and changes_store() and not is_same:
        raise click.UsageError(
            f"the application uses {own.description}, and ${NODE_VARIABLE} names another store; set the"
            " variable to that address, or unset it"
        )
    name_store(own)


def connection_options(
    node_help: str, secret_help: str
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """`--node` and the credentials, which a command receives as `nodes`, `secret_file` and `tls_files`."""

    def add_to(command: Callable[..., Any]) -> Callable[..., Any]:
        @click.option("--node", "nodes", multiple=True, metavar="HOST:PORT", help=node_help)
        @click.option("--secret-file", type=EXISTING_FILE, help=secret_help)
        @click.option(
            "--ca",
            type=EXISTING_FILE,
            help="CA certificates for verifying the nodes; enables TLS with --node.",
        )
        @click.option(
            "--cert",
            type=EXISTING_FILE,
            help="Client certificate to use instead of a token; needs --ca and --key.",
        )
        @click.option("--key", type=EXISTING_FILE, help="The private key of --cert.")
        @wraps(command)
        def with_connection(
            *, nodes: tuple[str, ...], ca: Path | None, cert: Path | None, key: Path | None, **options: Any
        ) -> Any:
            nodes = tuple([node for given in nodes for node in _nodes_in(given) or (given,)])
            return command(nodes=nodes, tls_files=TlsFiles(ca, cert, key), **options)

        return with_connection

    return add_to


def target_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the connection options to a command, which receives them as one `target`."""

    @click.option("--config", type=EXISTING_FILE, help=CONFIG_HELP)
    @connection_options(
        "A node's peer port, or several with commas. Or a database, postgresql://USER@HOST/DATABASE,"
        " with its password in $PGPASSWORD or ~/.pgpass. Or a directory, rocksdb:///PATH, which no other"
        f" process may have open. Without --config, by default ${NODE_VARIABLE}.",
        f"File with an access token or the client secret. By default ${SECRET_VARIABLE}, then the"
        " secret in --config.",
    )
    @click.option(
        "--timeout",
        type=DurationOption(0.05, 600, needs_unit=False),
        default=5.0,
        show_default=True,
        metavar="S",
        help="Request timeout in seconds, or with a unit: 500ms, 2m.",
    )
    @wraps(command)
    def with_target(
        *,
        config: Path | None,
        nodes: tuple[str, ...],
        secret_file: Path | None,
        tls_files: TlsFiles,
        timeout: float,
        **options: Any,
    ) -> Any:
        if config is None and not nodes:
            config, nodes = _default_store(has_credentials=any((secret_file, *tls_files)))
        target = find_target(config, nodes, secret_file, timeout, tls_files)
        if "log_format" not in options:  # a command with a log names the store there
            name_store(target)
        if target.database and not _may_create_store():
            from allsource.cli.standalone import require_store  # other targets need no storage code

            run_loop(require_store(target.database))
        return command(target=target, **options)

    return with_target


def nodes_in_environment() -> tuple[str, ...]:
    """The values of `--node` that the variable gives."""
    return _nodes_in(trimmed(os.environ.get(NODE_VARIABLE, "")))


def _nodes_in(text: str) -> tuple[str, ...]:
    """One standalone store, or addresses separated by commas."""
    return (text,) if standalone_of(text) else tuple(text.replace(",", " ").split() or text.split())


def _default_store(*, has_credentials: bool) -> tuple[Path | None, tuple[str, ...]]:
    """The values of `--config` and `--node` if the user gives neither. Raises `UsageError` if the
    variable is unusable, since the config file may be another store's. Its value may hold a password."""
    if not (nodes := nodes_in_environment()):
        return None, ()
    if reason := _why_unusable(nodes, has_credentials=has_credentials):
        if _kind_named(nodes) and click.get_current_context().info_name == "move":
            return None, ()  # the variable names the source, so the file's cluster is the destination
        raise click.UsageError(
            f"${NODE_VARIABLE} {reason}; correct or unset it, or pass --config or --node"
        )
    if (file := find_config()) is None:
        return None, nodes
    listed = addresses_in(file)
    if listed is not None and set(nodes) <= listed:
        return file, nodes  # the file has the secret and the TLS settings of these nodes
    if listed is None or listed:
        kind = _kind_named(nodes) or "nodes"
        note(f"allsource: warning: using the {kind} in ${NODE_VARIABLE}; to use {file}, pass --config")
    return None, nodes


def _kind_named(nodes: tuple[str, ...]) -> str:
    """The kind of standalone store that the variable names, or ""."""
    if embedded_of(nodes):
        return "directory"
    return "database" if _NAMES_DATABASE.search(database_of(nodes)) else ""


def _why_unusable(nodes: tuple[str, ...], *, has_credentials: bool) -> str:
    if kind := _kind_named(nodes):
        refuse_memory(nodes[0])
        is_cluster = has_credentials or needs_cluster(is_directory=kind == "directory")
        return f"names a {kind}, and this command or its options need a cluster" if is_cluster else ""
    try:
        seeds(nodes)
    except InvalidRequest:
        return "is neither HOST:PORT, postgresql://USER@HOST/DATABASE nor rocksdb:///PATH"
    return ""


def _may_create_store() -> bool:
    context = click.get_current_context()
    return context.info_name in CREATE_A_STORE and not context.params.get("dry_run")


def find_target(
    config: Path | None,
    nodes: tuple[str, ...],
    secret_file: Path | None,
    timeout_s: float,
    tls_files: TlsFiles = NO_TLS_FILES,
) -> Target:
    """Resolve the connection options. Raises `UsageError` if something is missing."""
    if any(map(embedded_of, nodes)):
        if len(nodes) > 1 or config or secret_file or any(tls_files):
            raise click.UsageError(
                "a directory takes no second --node, and no --config, --secret-file, --ca, --cert or --key"
            )
        refuse_memory(nodes[0])
        return Target(nodes, "", timeout_s=timeout_s)
    if any(map(database_of, nodes)):
        if len(nodes) > 1:
            raise click.UsageError("give --node once for a database; a connection string can list hosts")
        if config or secret_file or any(tls_files):
            raise click.UsageError(
                "--config, --secret-file, --ca, --cert and --key are for a cluster; a database takes its"
                " credentials and TLS settings in the connection string"
            )
        return Target(nodes, "", timeout_s=timeout_s)
    if tls_files.key is not None and tls_files.cert is None:
        raise click.UsageError("--key needs --cert, the certificate that it belongs to")
    given = given_secret(secret_file)
    if config is None and not nodes:
        config = require_config(
            "--config FILE, or --node HOST:PORT with an access token or the client secret"
        )
    elif config is None and not given and tls_files.cert is None:  # with credentials, --node needs no file
        config = find_config(example=False)
    known = _target_in(config) if config is not None else None
    if tls_files.cert is not None and tls_files.ca is None:
        raise click.UsageError("--cert needs --ca, the CA certificates for verifying the nodes")
    is_certified = tls_files.cert is not None and not given
    secret = "" if is_certified else given or (known.secret if known else "")
    if not secret and not is_certified:
        raise click.UsageError(
            "--node needs an access token or the client secret: pass --secret-file or set"
            f" ${SECRET_VARIABLE}"
            + (f" (${NODE_VARIABLE} stands for --node)" if nodes_in_environment() else "")
        )
    web = known.web if known else PLAIN
    web = web._replace(secret="") if is_certified else web.with_credential(given)
    if tls_files.ca is not None:
        web = web._replace(tls=tls_context(tls_files.ca, tls_files.cert or "", tls_files.key or ""))
    http = dict(zip(known.addresses, known.http_addresses, strict=True)) if known else {}
    return Target(
        nodes or (known.addresses if known else ()),
        secret,
        known.cluster_id if known else "",
        timeout_s,
        web,
        tuple(http[address] for address in nodes or http if address in http),
        known.cluster_name if known else "",
        known.previous_secret if known and secret == known.secret else "",
        known.data_dirs if known else (),
        known.reserve_bytes if known else 0,
        known.buffer_bytes if known else 0,
    )


def given_secret(file: Path | None = None) -> str:
    """The token or secret from the file or the environment; empty if there is none.

    Raises `UsageError` for a file without one, because falling back would authenticate as someone else.
    """
    if file is None:
        return trimmed(os.environ.get(SECRET_VARIABLE, ""))
    try:
        secret = trimmed(read_text_file(file))
    except NotText as error:
        raise click.UsageError(f"{file} holds no token or secret: it {error.strerror}") from None
    if not secret:
        raise click.UsageError(f"{file} holds no token or secret: it is empty")
    return secret


def _target_in(config: Path) -> Target:
    try:
        return _target_of(load_settings(config, as_client=True))
    except ConfigFault:
        if not is_server_file(config):
            raise
    raise click.UsageError(
        f"{config} has the settings of `allsource serve`, and names no store. Without --config, pass the"
        f" database as --node or in ${NODE_VARIABLE}"
    )


def _addresses_of(settings: Settings) -> tuple[str, ...]:
    return tuple(written_address(node.host, node.port) for node in settings.nodes)


def _target_of(settings: Settings) -> Target:
    http = tuple(written_address(node.host, node.http_port) for node in settings.nodes)
    return Target(
        _addresses_of(settings),
        settings.client_secret,
        settings.cluster_id,
        web=web_of(settings),
        http_addresses=http,
        cluster_name=settings.cluster_name,
        previous_secret=settings.previous_client_secret,
        data_dirs=tuple((node.id, node.data_dir) for node in settings.nodes),
        reserve_bytes=settings.limits.disk_free_bytes_min,
        buffer_bytes=settings.storage.write_buffer_bytes,
    )
