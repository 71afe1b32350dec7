"""The subcommands of `allsource users`.

A command that creates a token prints only the token to standard output, so that it can be piped. Messages
go to standard error.
"""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Any

import click

from allsource.cli.config_file import FileFirstCommand, config_argument
from allsource.cli.options import (
    json_option,
)
from allsource.cli.output import display_path, echo, echo_json, echo_table, note, say, to_type
from allsource.cli.users.edit import UsersDocument, grant_in_file, grants_of, in_words
from allsource.cli.users.files import UsersFiles, users_files_of
from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.cluster.protocol.user_proof import SECRET_BYTES, TOKENS_MAX, AccessToken
from allsource.config.document import ConfigFault, Fault
from allsource.config.file_permissions import exposure
from allsource.config.server import is_server_file
from allsource.node.admission.file import users_in
from allsource.node.admission.grants import ROLES, Role
from allsource.node.admission.users import User

_PATTERN = "A name, or a prefix followed by '*'; repeatable."


@click.group()
def users() -> None:
    """Manage users, their access tokens and grants.

    Users are stored in the file that `auth.users_file` of FILE names. Running nodes reload that file within
    a second or two. If they run on other machines, copy the file there.
    """


@users.command(cls=FileFirstCommand)
@config_argument
@click.argument("name")
@click.option(
    "--role", "roles", type=click.Choice(ROLES), multiple=True, help="A role to grant; repeatable."
)
@click.option(
    "--stream", "streams", multiple=True, metavar="PATTERN", help=f"Only these streams. {_PATTERN}"
)
@click.option("--tag", "tags", multiple=True, metavar="PATTERN", help="Only these tags; see --stream.")
@click.option(
    "--group", "groups", multiple=True, metavar="PATTERN", help="Only these groups; see --stream."
)
@click.option("--certificate", is_flag=True, help="Authenticate by client certificate; create no token.")
def add(
    file: Path,
    name: str,
    roles: tuple[Role, ...],
    streams: tuple[str, ...],
    tags: tuple[str, ...],
    groups: tuple[str, ...],
    certificate: bool,
) -> int:
    """Add a user and print its access token.

    The token is shown only once; the nodes store only its digest. Without --stream, --tag or --group, the
    roles apply to everything. To change grants later, edit the users file.
    """
    grants = grants_of(roles, {"streams": streams, "tags": tags, "groups": groups})
    token = None if certificate else _new_token(name)
    user = User(name, (token.digest,) if token else (), certificate, grants)
    _check_allowed(user)
    place = users_files_of(file)

    def added(document: UsersDocument) -> UsersDocument:
        if any(other.name == name for other in document.users):
            raise click.UsageError(
                f"{display_path(place.paths[0])} already has a user {name}. Run `allsource users rotate`"
                " for a new token, or edit the file to change the grants"
            )
        if certificate:
            place.check_not_revoked(document, name)
        return document.with_user(user)

    place.change(added)
    note(f"Grants of {name}: {in_words(grants)}")
    if token is None and is_server_file(file):
        uri = CertificateSubject(place.name, "user", name).uri
        note(f"Let a CA in `tls.ca` issue a client certificate with the subject alternative name URI:{uri}")
    elif token is None:
        note(f"To create the certificate: {to_type('certs', 'client', file, name)}")
    _print_token(token, place)
    return 0


@users.command(cls=FileFirstCommand)
@config_argument
@click.argument("name")
@click.option("--drop-old", is_flag=True, help="Revoke the older of two tokens instead of creating one.")
def rotate(file: Path, name: str, drop_old: bool) -> int:
    """Create a second access token for a user.

    Both tokens work until you revoke the older one with --drop-old, which also closes the connections that
    use it.
    """
    place = users_files_of(file)
    token = None if drop_old else _new_token(name)

    def rotated(document: UsersDocument) -> UsersDocument:
        user = place.named(document, name)
        if token is None:
            if len(user.tokens) < TOKENS_MAX:
                raise click.UsageError(
                    f"{name} has no older token to revoke; omit --drop-old to create a new one"
                )
            return document.with_tokens(user, user.tokens[1:])
        if len(user.tokens) >= TOKENS_MAX:
            raise click.UsageError(
                f"{name} already has {TOKENS_MAX} tokens; first revoke the older one with --drop-old"
            )
        return document.with_tokens(user, (*user.tokens, token.digest))

    place.change(rotated)
    if token is None:
        note(f"The older token of {name} is revoked.")
    _print_token(token, place)
    return 0


@users.command(cls=FileFirstCommand)
@config_argument
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
def remove(file: Path, names: tuple[str, ...]) -> int:
    """Remove users, close their connections, and revoke their credentials for good."""
    place = users_files_of(file)

    def removed(document: UsersDocument) -> UsersDocument:
        for name in names:
            document = document.without(place.named(document, name))
        return document

    place.change(removed)
    note(f"Removed: {', '.join(names)}")
    return 0


@users.command("list")
@config_argument
@json_option()
def list_(file: Path, as_json: bool) -> int:
    """List the users and their grants."""
    listed = _existing(file).read().users
    if as_json:
        echo_json([_as_json(user) for user in listed])
        return 0
    rows = [
        [user.name, str(len(user.tokens)), "yes" if user.certificate else "no", in_words(user.grants)]
        for user in listed
    ]
    echo_table("", ("user", "tokens", "certificate", "may"), rows)
    return 0


@users.command()
@config_argument
@json_option()
def check(file: Path, as_json: bool) -> int:
    """Validate the users file.

    The exit status is 1 if nodes would reject the file. Warns if other system users can read the file, and
    about users without credentials.
    """
    place = _existing(file)
    where = display_path(place.there[0])
    faults: list[Fault] = []
    known: tuple[User, ...] = ()
    try:
        known = place.read().users
    except ConfigFault as fault:
        faults = fault.faults
    warnings = [warning for path in place.there if (warning := exposure(path, "users and grants"))]
    warnings += [
        f"{user.name} has no token and no certificate, and cannot authenticate"
        for user in known
        if not user.credentials
    ]
    if as_json:
        details = [fault._asdict() for fault in faults]
        echo_json({"ok": not faults, "faults": details, "warnings": warnings})
        return int(bool(faults))
    for each in faults:
        note(f"{where}: {each}")
    for sentence in warnings:
        note(f"warning: {sentence}")
    if not faults:
        say(f"{where} is valid; users: {len(known)}")
    return int(bool(faults))


def _new_token(name: str) -> AccessToken:
    return AccessToken(name, secrets.token_bytes(SECRET_BYTES))


def _check_allowed(user: User) -> None:
    """Raise `UsageError` for a name or pattern that the users file does not allow."""
    faults: list[Fault] = []
    users_in(UsersDocument("", ()).with_user(user).text, faults)
    if faults:
        raise click.UsageError("; ".join(fault.message for fault in faults))


def _print_token(token: AccessToken | None, place: UsersFiles) -> None:
    """Print the remaining setup steps and the new token, if any."""
    if place.unwritten:
        note(
            "If HTTP clients without tokens are running, first read"
            " docs/operating/secure-running-cluster.md (`auth.anonymous`).\n"
            f"Put these lines in {place.cluster}, in place of any `auth` section, and restart its nodes one"
            " at a time. Until then, the nodes ignore the users file:\n"
            f"auth:\n  users_file: {place.unwritten}"
        )
    if token is not None:
        note("Access token (shown only once):")
        echo(token.text)


def _existing(file: Path) -> UsersFiles:
    """The users files. Raises `UsageError` if none exists."""
    place = users_files_of(file)
    if not place.there:
        raise click.UsageError(
            f"{display_path(place.paths[0])} does not exist, so {file} has no users yet; create it with"
            " `allsource users add`"
        )
    return place


def _as_json(user: User) -> dict[str, Any]:
    return {
        "user": user.name,
        "tokens": len(user.tokens),
        "certificate": user.certificate,
        "grants": [grant_in_file(grant) for grant in user.grants],
    }
