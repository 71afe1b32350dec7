"""Which cluster a command means, and how to talk to it.

`--config FILE` names the cluster by its file. `--node HOST:PORT` (a node's peer protocol port) names it
by a node. Without either, `config/three-nodes.yaml` is meant, if the current directory has it.

Who asks is said by a user's token or the clients' key, in `--secret-file` or the environment, or by a
certificate; without them, the keys that are in the cluster's file speak.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import wraps
from math import isnan
from pathlib import Path
from typing import Any, NamedTuple

import click

from allsource.cli.web import PLAIN, Web, web_of
from allsource.client import Client, tls_context
from allsource.config.load import load_settings
from allsource.config.schema import Settings
from allsource.config.values import written_address

DEFAULT_CONFIG = Path("config/three-nodes.yaml")
SECRET_VARIABLE = "ALLSOURCE_SECRET"

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)

config_option = click.option(
    "--config", type=_FILE, default=DEFAULT_CONFIG, show_default=True, help="The config file."
)


class Duration(click.FloatRange):
    """A time that an option gives. click's range lets `nan` pass, which is never too long or too short."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number: float = super().convert(value, param, ctx)
        if isnan(number):
            self.fail(f"{value} is not a number.", param, ctx)
        return number


class TlsFiles(NamedTuple):
    """Files in PEM that options name, for nodes that speak TLS."""

    ca: Path | None = None
    """The authorities of the nodes' certificates; by default those that the cluster's file names."""
    cert: Path | None = None
    """A client's certificate, which speaks for its user."""
    key: Path | None = None


NO_TLS_FILES = TlsFiles()


@dataclass(frozen=True, slots=True)
class Target:
    """A cluster to talk to."""

    addresses: tuple[str, ...]
    secret: str
    """A user's token, or the clients' key; empty, if a certificate speaks for the user."""
    cluster_id: str = ""
    """Empty: any cluster that knows the key."""
    timeout_s: float = 5.0
    web: Web = PLAIN
    """How to ask its HTTP doors."""

    def connect(self) -> Client:
        """A client of the cluster, to be entered."""
        return Client(
            self.addresses,
            secret=self.secret,
            cluster_id=self.cluster_id,
            timeout_s=self.timeout_s,
            tls=self.web.tls,
        )


def connect(settings: Settings) -> Client:
    """A client of the cluster with these settings, to be entered."""
    return _target_of(settings).connect()


def target_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command the options that name a cluster; it gets them as one `target`."""

    @click.option("--config", type=_FILE, help=f"The config file; by default {DEFAULT_CONFIG}.")
    @click.option(
        "--node", "nodes", multiple=True, metavar="HOST:PORT", help="A node's peer port; repeatable."
    )
    @click.option(
        "--secret-file",
        type=_FILE,
        help=f"File with an access token or the client secret. By default ${SECRET_VARIABLE}, then the"
        " secret in --config.",
    )
    @click.option(
        "--ca", type=_FILE, help="CA certificates for verifying the nodes; enables TLS with --node."
    )
    @click.option(
        "--cert", type=_FILE, help="Client certificate to use instead of a token; needs --ca and --key."
    )
    @click.option("--key", type=_FILE, help="The private key of --cert.")
    @click.option(
        "--timeout",
        type=Duration(0.05, 600),
        default=5.0,
        show_default=True,
        metavar="S",
        help="Request timeout in seconds.",
    )
    @wraps(command)
    def with_target(
        *,
        config: Path | None,
        nodes: tuple[str, ...],
        secret_file: Path | None,
        ca: Path | None,
        cert: Path | None,
        key: Path | None,
        timeout: float,
        **options: Any,
    ) -> Any:
        return command(
            target=find_target(config, nodes, secret_file, timeout, TlsFiles(ca, cert, key)), **options
        )

    return with_target


def find_target(
    config: Path | None,
    nodes: tuple[str, ...],
    secret_file: Path | None,
    timeout_s: float,
    papers: TlsFiles = NO_TLS_FILES,
) -> Target:
    """The cluster that the options mean; a `UsageError` says what is missing."""
    if config is None and not nodes:
        if not DEFAULT_CONFIG.exists():
            raise click.UsageError(
                "no cluster specified: pass --config FILE, or --node HOST:PORT with an access token or"
                " the client secret"
            )
        config = DEFAULT_CONFIG
    known = _target_of(load_settings(config, as_client=True)) if config is not None else None
    if papers.cert is not None and papers.ca is None:
        raise click.UsageError("--cert needs --ca, the CA certificates for verifying the nodes")
    given = given_secret(secret_file)
    is_certified = papers.cert is not None and not given
    secret = "" if is_certified else given or (known.secret if known else "")
    if not secret and not is_certified:
        raise click.UsageError(
            "--node needs an access token or the client secret: pass --secret-file or set"
            f" ${SECRET_VARIABLE}"
        )
    web = known.web if known else PLAIN
    web = web._replace(secret="") if is_certified else web.speaking_for(given)
    if papers.ca is not None:
        web = web._replace(tls=tls_context(papers.ca, papers.cert or "", papers.key or ""))
    return Target(
        nodes or (known.addresses if known else ()),
        secret,
        known.cluster_id if known else "",
        timeout_s,
        web,
    )


def given_secret(file: Path | None = None) -> str:
    """The token or key that a person gave, in a file or in the environment; empty if none.

    Raises `UsageError` for a file without one: to go on would be to speak for somebody else."""
    if file is None:
        return os.environ.get(SECRET_VARIABLE, "").strip()
    try:
        secret = file.read_text(encoding="utf-8").strip()
    except UnicodeDecodeError:
        raise click.UsageError(f"{file} holds no token or secret: it is not UTF-8 text") from None
    if not secret:
        raise click.UsageError(f"{file} holds no token or secret: it is empty")
    return secret


def _target_of(settings: Settings) -> Target:
    addresses = tuple(written_address(node.host, node.port) for node in settings.nodes)
    return Target(addresses, settings.client_secret, settings.cluster_id, web=web_of(settings))
