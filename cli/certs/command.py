"""`allsource certs`: what people type.

What needs `cryptography` is imported inside the commands, since `allsource --help` imports every module of
them.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from allsource.cli.certs.places import Side, places_of, places_to_be
from allsource.cli.certs.report import findings_json, show_done, show_findings
from allsource.cli.output import echo, echo_json, require_person, say, shown
from allsource.config.values import Host, Name

_FILE = click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
_SIDE = click.argument("side", type=click.Choice(["nodes", "clients"]))
_AUTHORITY = click.option(
    "--authority",
    "authorities",
    type=click.Path(file_okay=False, path_type=Path),
    help="The directory of those who sign; by default authority/CLUSTER_NAME beside FILE.",
)
_DAYS = click.option(
    "--days",
    type=click.IntRange(1, 3650),
    default=365,
    show_default=True,
    help="How long certificates are valid.",
)


@click.group()
def certs() -> None:
    """Certificates of nodes and clients: make, renew and check them.

    One authority signs for the nodes, another for the clients. Who has their private keys can be any node
    or client: keep them off the machines that run nodes.
    """


def _named_by_kind(kind: Host | Name) -> Callable[..., Any]:
    """A check of arguments, by what the configuration allows."""

    def checked(_context: click.Context, _parameter: click.Parameter, value: Any) -> Any:
        try:
            for text in value if isinstance(value, tuple) else (value,):
                kind.parse(text)
        except ValueError:
            raise click.BadParameter(f"found {text!r}; allowed: {kind.allowed}") from None
        return value

    return checked


_NAMES = click.option(
    "--name",
    "further",
    multiple=True,
    metavar="HOST",
    callback=_named_by_kind(Host()),
    help="A further name or address of the node's host; repeatable.",
)


@certs.command()
@_FILE
@_AUTHORITY
@_DAYS
@_NAMES
def init(file: Path, authorities: Path | None, days: int, further: tuple[str, ...]) -> int:
    """Make what FILE's nodes lack.

    That is a certificate and a private key for each, and the authorities that sign for nodes and for
    clients. They are put where the section `tls` of FILE names them; if it has none, this says what to
    write there. What is there already stays as it is: run it again when there are new nodes.
    """
    from allsource.cli.certs.making import Terms, make_missing

    places = places_to_be(file, authorities)
    show_done(make_missing(places, Terms(_now(), days, further)))
    if places.authorities.exists():
        where = shown(places.authorities)
        say(f"Keep {where} off the machines that run nodes: who has it can be any node or client.")
    if places.unwritten:
        say(f"Write these lines into {file}, or its nodes will not use them:")
        echo("\n".join(["tls:", *(f"  {key}: {path}" for key, path in places.unwritten.items())]))
    return 0


@certs.command()
@_FILE
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@_AUTHORITY
@_DAYS
@_NAMES
def node(
    file: Path, ids: tuple[str, ...], authorities: Path | None, days: int, further: tuple[str, ...]
) -> int:
    """Renew nodes' certificates and keys.

    The new key is put in place first, then the certificate. A running node takes them up by itself, and
    goes on with the old ones until it finds two that fit. Without --name, the new certificate names all
    hosts that the old one names.
    """
    from allsource.cli.certs.making import Terms, renew

    show_done(renew(places_of(file, authorities), ids, Terms(_now(), days, further)))
    return 0


@certs.command()
@_FILE
@click.argument("name", callback=_named_by_kind(Name()))
@click.option(
    "--out",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path(),
    help="The directory for NAME.pem and NAME.key; by default the current one.",
)
@_AUTHORITY
@_DAYS
def client(file: Path, name: str, folder: Path, authorities: Path | None, days: int) -> int:
    """Make a client's certificate and key.

    With them, the client is NAME to the cluster. Repeated, it renews them.
    """
    from allsource.cli.certs.making import Terms, make_client

    places = places_of(file, authorities)
    show_done([make_client(places, name, folder, Terms(_now(), days))])
    say(f"{name} needs {name}.pem, {name}.key and, to know the nodes, {shown(places.trusted('nodes')[0])}.")
    return 0


@certs.command()
@_FILE
@_SIDE
@_AUTHORITY
def new_authority(file: Path, side: Side, authorities: Path | None) -> int:
    """Begin to replace an authority.

    The new one signs from now on, and both are trusted. Next renew the certificates of all nodes, or of all
    clients. When the new ones are in use, take the old authority out: allsource certs drop-authority.
    """
    from allsource.cli.certs.rotation import succeed

    done, is_vouched_for = succeed(places_of(file, authorities), side, _now())
    show_done(done)
    if not is_vouched_for:
        say(
            "The old authority is missing or has expired, and cannot vouch for the new one. So let all"
            " nodes and clients have the new list of trusted authorities before you make new"
            " certificates."
        )
    return 0


@certs.command()
@_FILE
@_SIDE
@_AUTHORITY
@click.option("--yes", is_flag=True, help="Do not ask.")
def drop_authority(file: Path, side: Side, authorities: Path | None, yes: bool) -> int:
    """Trust the newest authority alone.

    From then on, nodes refuse whoever shows a certificate of an older one.
    """
    from allsource.cli.certs.rotation import drop, to_drop

    places = places_of(file, authorities)
    old = to_drop(places, side)
    if not old:
        say(f"No other authority of {side} than the newest is trusted.")
        return 0
    for one in old:
        say(f"To be dropped: {one.subject.rfc4514_string()}, until {one.not_valid_after_utc:%Y-%m-%d}")
    if not yes:
        require_person("--yes does it")
        click.confirm(f"Do all {side} show a certificate of the newest by now?", abort=True, err=True)
    show_done(drop(places, side))
    return 0


@certs.command()
@_FILE
@click.option("--id", "ids", multiple=True, metavar="ID", help="Only this node's files; repeatable.")
@click.option("--json", "as_json", is_flag=True, help="The findings as JSON.")
def check(file: Path, ids: tuple[str, ...], as_json: bool) -> int:
    """Say what is wrong, and what to do.

    Looks at all files that the section `tls` of FILE names, whoever made them. On the machine of a node,
    give its --id: the files of the others are elsewhere. Exit status 1 if anything is wrong, or will be
    within 30 days.
    """
    from allsource.cli.certs import checking

    found = checking.check(places_of(file), ids, _now())
    if as_json:
        echo_json(findings_json(found))
    else:
        show_findings(found)
    return int(any(one.faults for one in found))


def _now() -> datetime:
    return datetime.now(UTC).replace(microsecond=0)
