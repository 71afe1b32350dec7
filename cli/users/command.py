"""The subcommands of `allsource users`.

A command that creates a token prints only the token to standard output, so that it can be piped. Messages
go to standard error.
"""

import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from allsource.cli.config_file import FileFirstCommand, config_argument
from allsource.cli.options import json_option
from allsource.cli.output import display_path, echo, echo_json, echo_table, note, say, to_type
from allsource.cli.users.edit import UsersDocument
from allsource.cli.users.files import check_allowed, users_files_of
from allsource.cli.users.grants import OPTIONS, LimitValue, Selection, in_words
from allsource.cli.users.place import UsersPlace, place_options
from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.cluster.protocol.user_proof import SECRET_BYTES, TOKENS_MAX, AccessToken
from allsource.config.document import ConfigFault, Fault
from allsource.config.file_permissions import exposure
from allsource.config.values import Period
from allsource.node.admission.grants import NAMES_OF, ROLES
from allsource.node.admission.users import LIMIT_KINDS, NO_LIMITS, User
from allsource.node.admission.writing import grant_in_file, limits_in_file, written_expiry
from allsource.storage.model.times import TIME_FORMS, as_microseconds, read_time

_LIFETIME = Period(2000, 36_500 * 86_400_000)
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

    A change goes through any running node to the whole cluster, and into the file that `auth.users_file` of
    FILE names. Before the nodes' first start, only that file changes.
    """


def _end_of_token(ctx: click.Context, param: click.Parameter, text: str | None) -> int | None:
    if text is None:
        return None
    try:
        end_us = (_now_us() + 1000 * _LIFETIME.parse(text)) // 1_000_000 * 1_000_000
    except ValueError:
        try:
            end_us = as_microseconds(read_time(text))
        except ValueError:
            raise click.BadParameter(f"{text!r} is neither {_LIFETIME.allowed}, nor {TIME_FORMS}") from None
    if end_us <= _now_us():
        raise click.BadParameter(f"{text} is in the past")
    return end_us


def _now_us() -> int:
    return time.time_ns() // 1000


_expires_option = click.option(
    "--expires",
    callback=_end_of_token,
    metavar="WHEN",
    help="End the token after a time such as 90d, or on a date.",
)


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


def _selection(place: UsersPlace, document: UsersDocument, options: dict[str, Any]) -> Selection:
    namespaces = tuple(place.namespace(document, name) for name in dict.fromkeys(options["namespaces"]))
    return Selection(options["roles"], {kind: options[kind] for kind in OPTIONS}, namespaces)


@users.command(cls=FileFirstCommand)
@place_options
@click.argument("name")
@_grant_options
@click.option("--certificate", is_flag=True, help="Authenticate by client certificate; create no token.")
@_expires_option
def add(place: UsersPlace, name: str, certificate: bool, expires: int | None, **options: Any) -> int:
    """Add a user and print its access token.

    The token is shown only once; the nodes store only its digest. With --namespace, the default roles are
    read, append, consume and delete. Without --namespace, --stream, --tag or --group, the roles apply to
    everything.
    """
    if certificate and expires:
        raise click.UsageError("--expires is for a token; a certificate has its own end")
    token = None if certificate else _new_token(name)

    def added(document: UsersDocument) -> UsersDocument:
        grants = _selection(place, document, options).grants()
        user = User(name, (), certificate, grants).with_tokens({token.digest: expires} if token else {})
        check_allowed(user.namespaces(), user)
        place.check_new(document, user)
        return document.with_user(user)

    _note_grants(place.named(place.change(added), name))
    if token is None and place.files and place.files.settings is None:
        uri = CertificateSubject(place.files.name, "user", name).uri
        note(f"Let a CA in `tls.ca` issue a client certificate with the subject alternative name URI:{uri}")
    elif token is None:
        note(f"To create the certificate: {to_type('certs', 'client', *place.arguments, name)}")
    _print_token(token, place)
    return 0


@users.command(cls=FileFirstCommand)
@place_options
@click.argument("name")
@_grant_options
def grant(place: UsersPlace, name: str, **options: Any) -> int:
    """Give a user more roles.

    The options mean the same as for `add`. If the user is restricted, or there are namespaces, say where
    the roles apply; the pattern '*' matches all names.
    """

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
@place_options
@click.argument("name")
@_grant_options
def revoke(place: UsersPlace, name: str, **options: Any) -> int:
    """Take roles from a user.

    Without --role, it takes all roles on the given names. Without names, it takes the roles everywhere.
    Write the names as `list` shows them. The command warns if another grant still covers them.
    """
    if not any(options.values()):
        raise click.UsageError("say what to revoke, with --role, --namespace, --stream, --tag or --group")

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
@place_options
@click.argument("name")
@_limit_options
def limit(place: UsersPlace, name: str, **limits: int | None) -> int:
    """Set a user's limits. The value `none` removes a limit."""
    if not (given := {key: value for key, value in limits.items() if value is not None}):
        raise click.UsageError("say which limit to set; see --help")

    def limited(document: UsersDocument) -> UsersDocument:
        for key, value in given.items():
            document = document.with_limit(place.named(document, name), key, value or None)
        return document

    note(f"Limits of {name}: {_limits_in_words(place.named(place.change(limited), name))}")
    return 0


@users.command(cls=FileFirstCommand)
@place_options
@click.argument("name")
@click.option("--drop-old", is_flag=True, help="Revoke the older of two tokens instead of creating one.")
@_expires_option
def rotate(place: UsersPlace, name: str, drop_old: bool, expires: int | None) -> int:
    """Create a second access token for a user.

    Both tokens work until you revoke the older one with --drop-old, which also closes the connections that
    use it.
    """
    if drop_old and expires:
        raise click.UsageError("--expires is for a new token; leave out --drop-old")
    token = None if drop_old else _new_token(name)

    def rotated(document: UsersDocument) -> UsersDocument:
        user = place.named(document, name)
        if token is None:
            if len(user.tokens) < TOKENS_MAX:
                raise click.UsageError(
                    f"{name} has no older token to revoke; omit --drop-old to create a new one"
                )
            return document.with_tokens(user, dict(list(user.token_ends.items())[1:]))
        kept = {digest: end for digest, end in user.token_ends.items() if not end or end > _now_us()}
        if len(kept) >= TOKENS_MAX:
            raise click.UsageError(
                f"{name} already has {TOKENS_MAX} tokens; first revoke the older one with --drop-old"
            )
        kept = user.token_ends if len(user.tokens) < TOKENS_MAX else kept
        return document.with_tokens(user, kept | {token.digest: expires})

    place.change(rotated)
    if token is None:
        note(f"The older token of {name} is revoked.")
    _print_token(token, place)
    return 0


@users.command(cls=FileFirstCommand)
@place_options
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
def remove(place: UsersPlace, names: tuple[str, ...]) -> int:
    """Remove users, close their connections, and revoke their credentials for good."""

    def removed(document: UsersDocument) -> UsersDocument:
        for name in names:
            document = document.without(place.named(document, name))
        return document

    place.change(removed)
    note(f"Removed: {', '.join(names)}")
    return 0


@users.command("list")
@place_options
@json_option()
def list_(place: UsersPlace, as_json: bool) -> int:
    """List the users with their grants and limits."""
    listed = place.read(must_exist=True).users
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
    if any(user.expiries for user in listed):
        columns.append("tokens expire")
        rows = [
            [*row, ", ".join(each or "never" for each in _ends(user))]
            for row, user in zip(rows, listed, strict=True)
        ]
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
    place = users_files_of(file)
    faults: list[Fault] = []
    known: tuple[User, ...] = ()
    try:
        known = place.read_existing().users
    except ConfigFault as fault:
        faults = fault.faults
    where = display_path(place.there[0])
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


def _print_token(token: AccessToken | None, place: UsersPlace) -> None:
    """Print the remaining setup steps and the new token, if any."""
    place.note_remaining_steps()
    if token is not None:
        note("Access token (shown only once):")
        echo(token.text)


def _ends(user: User) -> list[str | None]:
    return [written_expiry(end) if end else None for end in user.token_ends.values()]


def _as_json(user: User) -> dict[str, Any]:
    return {
        "user": user.name,
        "tokens": len(user.tokens),
        **({"expires": _ends(user)} if user.expiries else {}),
        "certificate": user.certificate,
        "grants": [grant_in_file(grant) for grant in user.grants],
        "limits": {name: value for name, value in user.limits._asdict().items() if value is not None},
    }
