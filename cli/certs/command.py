"""The subcommands of `allsource certs`.

Modules that need `cryptography` are imported inside the commands, so that the help works on a platform
without that package.
"""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from allsource.cli.certs.places import Side, places_of, proposed_places
from allsource.cli.config_file import FileFirstCommand, config_argument
from allsource.cli.options import (
    NOTHING_CHANGED,
    confirm,
    dry_run_option,
    json_option,
    yes_option,
)
from allsource.cli.output import display_path, echo, echo_json, echo_table, say
from allsource.config.values import Host, Name

if TYPE_CHECKING:
    from allsource.cli.certs.checking import Findings
    from allsource.cli.certs.making import Done

_SIDE = click.argument("side", type=click.Choice(["nodes", "clients"]))
_AUTHORITY = click.option(
    "--authority",
    "authorities",
    type=click.Path(file_okay=False, path_type=Path),
    help="The directory with the CA keys; by default authority/CLUSTER_NAME next to FILE.",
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
    """Create, renew and check TLS certificates.

    One certificate authority (CA) signs for the nodes, another for the clients. Anyone with their private
    keys can impersonate any node or client, so keep the keys off the machines that run nodes.
    """


def _named_by_kind(kind: Host | Name) -> Callable[..., Any]:
    """A click callback that validates values as the config file does."""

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
    help="An additional host name or address of the node; repeatable.",
)


@certs.command()
@config_argument
@_AUTHORITY
@_DAYS
@_NAMES
def init(file: Path, authorities: Path | None, days: int, further: tuple[str, ...]) -> int:
    """Create the missing CAs and node certificates.

    Creates a CA for nodes, a CA for clients, and a certificate and private key for each node, at the paths
    in the `tls` section of FILE. If FILE has no such section, prints one to add. Existing files are not
    changed, so run the command again after you add nodes.
    """
    from allsource.cli.certs.making import Terms, make_missing

    places = proposed_places(file, authorities)
    show_done(make_missing(places, Terms(_now(), days, further)))
    if places.authorities.exists():
        where = display_path(places.authorities)
        say(f"Keep {where} off the machines that run nodes: its keys can impersonate any node or client.")
    if places.unwritten:
        say("If the cluster is running, first read docs/operating/secure-running-cluster.md (`tls.mode`).")
        say(f"Add these lines to {file} so that its nodes use the certificates:")
        echo("\n".join(["tls:", *(f"  {key}: {path}" for key, path in places.unwritten.items())]))
    return 0


@certs.command(cls=FileFirstCommand)
@config_argument
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@_AUTHORITY
@_DAYS
@_NAMES
def node(
    file: Path, ids: tuple[str, ...], authorities: Path | None, days: int, further: tuple[str, ...]
) -> int:
    """Renew the certificates and keys of nodes.

    Writes the new key first, then the certificate. A running node reloads them automatically, and keeps
    using the old pair until the new files match. Without --name, the new certificate has the same host
    names as the old one. The id of a machine with several `processes` renews all its nodes.
    """
    from allsource.cli.certs.making import Terms, renew

    show_done(renew(places_of(file, authorities), ids, Terms(_now(), days, further)))
    return 0


@certs.command(cls=FileFirstCommand)
@config_argument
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
    """Create a client's certificate and key.

    The certificate authenticates the client as the user NAME. Run the command again to renew it.
    """
    from allsource.cli.certs.making import Terms, make_client

    places = places_of(file, authorities)
    show_done([make_client(places, name, folder, Terms(_now(), days))])
    nodes_ca = display_path(places.trusted("nodes")[0])
    say(f"{name} needs {name}.pem, {name}.key and the nodes' CA, {nodes_ca}.")
    return 0


@certs.command(cls=FileFirstCommand)
@config_argument
@_SIDE
@_AUTHORITY
def new_authority(file: Path, side: Side, authorities: Path | None) -> int:
    """Start a CA rotation.

    The new CA signs from now on, and both CAs are trusted. Next, renew the certificates of all nodes or all
    clients. When the new certificates are in use, remove the old CA with `allsource certs drop-authority`.
    """
    from allsource.cli.certs.making import start_rotation

    done, is_cross_signed = start_rotation(places_of(file, authorities), side, _now())
    show_done(done)
    if not is_cross_signed:
        say(
            "The old CA is missing or has expired, so it cannot cross-sign the new one. Distribute the"
            " new list of trusted CAs to all nodes and clients before you create new certificates."
        )
    return 0


@certs.command(cls=FileFirstCommand)
@config_argument
@_SIDE
@_AUTHORITY
@dry_run_option("the CAs that would be dropped")
@yes_option
def drop_authority(file: Path, side: Side, authorities: Path | None, dry_run: bool, yes: bool) -> int:
    """Finish a CA rotation: trust only the newest CA.

    Afterwards, nodes reject certificates signed by an older CA.
    """
    from allsource.cli.certs.making import drop, to_drop

    places = places_of(file, authorities)
    old = to_drop(places, side)
    if not old:
        say(f"Nothing to drop: only the newest CA of {side} is trusted.")
        return 0
    for certificate in old:
        subject = certificate.subject.rfc4514_string()
        say(f"To be dropped: {subject}, until {certificate.not_valid_after_utc:%Y-%m-%d}")
    if dry_run:
        say(NOTHING_CHANGED)
        return 0
    if not yes:
        confirm(f"Do all {side} now use a certificate from the newest CA?")
    show_done(drop(places, side))
    return 0


@certs.command()
@config_argument
@click.option("--id", "ids", multiple=True, metavar="ID", help="Only this node's files; repeatable.")
@json_option()
def check(file: Path, ids: tuple[str, ...], as_json: bool) -> int:
    """Check certificates and suggest fixes.

    Checks all files in the `tls` section of FILE, including files created by other tools. On a machine that
    has only one node's files, pass that node's --id. The exit status is 1 if anything is wrong or expires
    within 30 days.
    """
    from allsource.cli.certs import checking

    results = checking.check(places_of(file), ids, _now())
    if as_json:
        echo_json(findings_json(results))
    else:
        show_findings(results)
    return int(any(findings.faults for findings in results))


def _now() -> datetime:
    return datetime.now(UTC).replace(microsecond=0)


def show_done(done: Sequence[Done]) -> None:
    """Print which files were created and which are unchanged."""
    rows = [
        [
            outcome.of,
            display_path(outcome.path),
            f"new, until {outcome.until:%Y-%m-%d}" if outcome.until else "unchanged",
        ]
        for outcome in done
    ]
    echo_table("", ("of", "file", ""), rows)


def show_findings(results: Sequence[Findings]) -> None:
    """Print each fault with its remedy, or the certificates and their expiry if there is no fault."""
    faults = [fault for findings in results for fault in findings.faults]
    for fault in faults:
        say(f"{fault.of}: {display_path(fault.path)} {fault.problem}; {fault.remedy}")
    if not faults:
        seen = [seen for findings in results for seen in findings.seen]
        rows = [
            [checked.of, f"{checked.until:%Y-%m-%d}", checked.signed_by, display_path(checked.path)]
            for checked in seen
        ]
        echo_table("", ("of", "until", "signed by", "file"), rows)


def findings_json(results: Sequence[Findings]) -> dict[str, Any]:
    """The findings as JSON."""
    faults = [fault for findings in results for fault in findings.faults]
    return {
        "ok": not faults,
        "faults": [
            {"of": fault.of, "file": str(fault.path), "message": fault.problem, "remedy": fault.remedy}
            for fault in faults
        ],
        "certificates": [
            {
                "of": seen.of,
                "file": str(seen.path),
                "until": seen.until.isoformat(),
                "signed_by": seen.signed_by,
            }
            for findings in results
            for seen in findings.seen
        ],
    }
