"""The subcommands of `allsource users`.

A command that creates a token prints only the token to standard output, so that it can be piped. Messages
go to standard error.
"""

import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from allsource.cli.config_file import FileFirstCommand, config_argument
from allsource.cli.options import json_option
from allsource.cli.output import display_path, echo, echo_json, echo_table, note, say, to_type
from allsource.cli.users.edit import UsersDocument, grant_in_file, limits_in_file
from allsource.cli.users.files import UsersFiles, check_allowed, users_files_of
from allsource.cli.users.grants import OPTIONS, LimitValue, Selection, in_words
from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.cluster.protocol.user_proof import SECRET_BYTES, TOKENS_MAX, AccessToken
from allsource.config.document import ConfigFault, Fault
from allsource.config.file_permissions import exposure
from allsource.config.server import is_server_file
from allsource.node.admission.grants import NAMES_OF, ROLES
from allsource.node.admission.users import LIMIT_KINDS, NO_LIMITS, User

_PATTERN = "A name, or a prefix followed by '*'; repeatable."
_LIMITS = {
    "connections": "Connections to each node.",
    "inflight": "Requests in flight on each node.",
    "bytes_per_s": "Bytes appended and read per second on each node, such as 20MiB.",
    "events_per_s": "Events appended and read per second on each node.",
    "tag_bytes": "Bytes ever appended under one tag, in the whole cluster.",
}


@click.group()
def users() -> None:
    """Manage users, their access tokens and grants.

    Users are stored in the file that `auth.users_file` of FILE names. Running nodes reload that file within
    a second or two. If they run on other machines, copy the file there.
    """


def _grant_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the options that select roles and names, for `_selection`."""
    for option, name, metavar, text in (
        ("--group", "groups", "PATTERN", "Only these groups; see --stream."),
        ("--tag", "tags", "PATTERN", "Only these tags; see --stream."),
        ("--stream", "streams", "PATTERN", f"Only these streams. {_PATTERN}"),
        ("--namespace", "namespaces", "NAME", "Only in this namespace; repeatable."),
    ):
        command = click.option(option, name, multiple=True, metavar=metavar, help=text)(command)
    roles = click.Choice(ROLES)
    return click.option("--role", "roles", type=roles, multiple=True, help="A role; repeatable.")(command)


def _selection(place: UsersFiles, document: UsersDocument, options: dict[str, Any]) -> Selection:
    namespaces = tuple(place.namespace(document, name) for name in dict.fromkeys(options["namespaces"]))
    return Selection(options["roles"], {kind: options[kind] for kind in OPTIONS}, namespaces)


@users.command(cls=FileFirstCommand)
@config_argument
@click.argument("name")
@_grant_options
@click.option("--certificate", is_flag=True, help="Authenticate by client certificate; create no token.")
def add(file: Path, name: str, certificate: bool, **options: Any) -> int:
    """Add a user and print its access token.

    The token is shown only once; the nodes store only its digest. With --namespace, the default roles are
    read, append, consume and delete. Without --namespace, --stream, --tag or --group, the roles apply to
    everything.
    """
    token = None if certificate else _new_token(name)
    place = users_files_of(file)

    def added(document: UsersDocument) -> UsersDocument:
        grants = _selection(place, document, options).grants()
        user = User(name, (token.digest,) if token else (), certificate, grants)
        check_allowed(user.namespaces(), user)
        if any(other.name == name for other in document.users):
            raise click.UsageError(
                f"{display_path(place.paths[0])} already has a user {name}. Run `allsource users rotate`"
                " for a new token, or `allsource users grant` for more roles"
            )
        if certificate:
            place.check_not_revoked(document, name)
        return document.with_user(user)

    _note_grants(place.named(place.change(added), name))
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
@_grant_options
def grant(file: Path, name: str, **options: Any) -> int:
    """Give a user more roles.

    The options mean the same as for `add`. If the user is restricted, or there are namespaces, say where
    the roles apply; the pattern '*' matches all names.
    """
    place = _existing(file)

    def granted(document: UsersDocument) -> UsersDocument:
        user = place.named(document, name)
        if not (grants := _selection(place, document, options).grants()):
            raise click.UsageError("say what to grant, with --role or --namespace")
        is_restricted = bool(document.namespaces) or not all(each.is_unscoped for each in user.grants)
        if is_restricted and any(
            NAMES_OF[role] for each in grants if each.is_unscoped for role in each.roles
        ):
            raise click.UsageError(
                f"{name} would get these roles on everything. Say where they apply,"
                " with --namespace, --stream, --tag or --group ('*' matches all)"
            )
        check_allowed(document.namespaces, User(name, grants=grants))
        return document.with_grants(user, (*user.grants, *grants))

    _note_grants(place.named(place.change(granted), name))
    return 0


@users.command(cls=FileFirstCommand)
@config_argument
@click.argument("name")
@_grant_options
def revoke(file: Path, name: str, **options: Any) -> int:
    """Take roles from a user.

    Without --role, it takes all roles on the given names. Without names, it takes the roles everywhere.
    Write the names as `list` shows them. The command warns if another grant still covers them.
    """
    if not any(options.values()):
        raise click.UsageError("say what to revoke, with --role, --namespace, --stream, --tag or --group")
    place = _existing(file)

    def revoked(document: UsersDocument) -> UsersDocument:
        user, selection = place.named(document, name), _selection(place, document, options)
        return document.with_grants(user, selection.revoked_from(user))

    after = place.change(revoked)
    _note_grants(user := place.named(after, name))
    if roles := _selection(place, after, options).still_allowed(user):
        note(f"warning: another grant still gives {name} these roles there: {', '.join(roles)}")
    return 0


def _limit_options[Command: Callable[..., Any]](command: Command) -> Command:
    for name, kind in reversed(list(LIMIT_KINDS.items())):
        option = f"--{name.replace('_', '-')}"
        command = click.option(option, type=LimitValue(kind), help=_LIMITS[name])(command)
    return command


@users.command(cls=FileFirstCommand)
@config_argument
@click.argument("name")
@_limit_options
def limit(file: Path, name: str, **limits: int | None) -> int:
    """Set a user's limits. The value `none` removes a limit."""
    if not (given := {key: value for key, value in limits.items() if value is not None}):
        raise click.UsageError("say which limit to set; see --help")
    place = _existing(file)

    def limited(document: UsersDocument) -> UsersDocument:
        for key, value in given.items():
            document = document.with_limit(place.named(document, name), key, value or None)
        return document

    note(f"Limits of {name}: {_limits_in_words(place.named(place.change(limited), name))}")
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
    """List the users with their grants and limits."""
    listed = _existing(file).read().users
    if as_json:
        echo_json([_as_json(user) for user in listed])
        return 0
    rows = [
        [user.name, str(len(user.tokens)), "yes" if user.certificate else "no", in_words(user.grants)]
        for user in listed
    ]
    columns = ["user", "tokens", "certificate", "may"]
    if any(user.limits != NO_LIMITS for user in listed):
        columns.append("limits")
        rows = [[*row, _limits_in_words(user)] for row, user in zip(rows, listed, strict=True)]
    echo_table("", columns, rows)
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


def _note_grants(user: User) -> None:
    note(f"Grants of {user.name}: {in_words(user.grants)}")


def _limits_in_words(user: User) -> str:
    return ", ".join(f"{name} {value}" for name, value in limits_in_file(user.limits).items()) or "none"


def _print_token(token: AccessToken | None, place: UsersFiles) -> None:
    """Print the remaining setup steps and the new token, if any."""
    place.note_remaining_steps()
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
        "limits": {name: value for name, value in user.limits._asdict().items() if value is not None},
    }
