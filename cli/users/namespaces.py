"""The subcommands of `allsource namespaces`."""

import click

from allsource.cli.config_file import FileFirstCommand
from allsource.cli.options import NOTHING_CHANGED, PREFIX, dry_run_option, yes_option
from allsource.cli.output import note, to_type
from allsource.cli.users.contents import check_unused, erase_contents, note_what_stays
from allsource.cli.users.edit import UsersDocument
from allsource.cli.users.files import check_allowed
from allsource.cli.users.grants import LimitValue
from allsource.cli.users.place import UsersPlace, place_options
from allsource.cli.users.usage import list_
from allsource.config.values import written_size
from allsource.node.admission.users import QUOTA
from allsource.storage.model.stream_names.namespaces import Namespace

_quota_option = click.option(
    "--bytes", "quota", type=LimitValue(QUOTA), help="The quota, such as 10GiB, or `none`."
)
_adopt_option = click.option(
    "--adopt",
    is_flag=True,
    help="Take over the streams, groups and retention policies that have a new prefix.",
)


@click.group()
def namespaces() -> None:
    """Manage the namespaces of teams, and their quotas.

    A namespace is the streams, tags and groups whose names begin with its prefixes. A change takes effect
    like one of `allsource users`.
    """


namespaces.add_command(list_)


@namespaces.command(cls=FileFirstCommand)
@place_options
@click.argument("name")
@click.option(
    "--prefix",
    "prefixes",
    type=PREFIX,
    multiple=True,
    required=True,
    help="Its names begin so; repeatable.",
)
@_quota_option
@_adopt_option
def add(place: UsersPlace, name: str, prefixes: tuple[str, ...], quota: int | None, adopt: bool) -> int:
    """Declare a namespace.

    If the cluster is running and a prefix is in use, it needs --adopt.
    """
    new = Namespace(name, tuple(dict.fromkeys(prefixes)), quota or None)
    _check_enforced(place, quota)

    def added(document: UsersDocument) -> UsersDocument:
        if any(each.name == name for each in document.namespaces):
            raise click.UsageError(f"the namespace {name} exists; `allsource namespaces set` changes it")
        check_allowed((*document.namespaces, new))
        return document.with_namespace(new)

    if not adopt:
        added(place.read())  # its errors come first
        check_unused(place, new)
    place.change(added)
    _describe(place, new)
    note(f"To add a user: {to_type('users', 'add', *place.arguments, 'NAME', '--namespace', name)}")
    place.note_remaining_steps()
    return 0


@namespaces.command("set", cls=FileFirstCommand)
@place_options
@click.argument("name")
@click.option("--add-prefix", "added", type=PREFIX, multiple=True, help="A further prefix; repeatable.")
@click.option(
    "--remove-prefix", "removed", type=PREFIX, multiple=True, help="A prefix to give up; repeatable."
)
@_quota_option
@_adopt_option
def set_(
    place: UsersPlace,
    name: str,
    *,
    added: tuple[str, ...],
    removed: tuple[str, ...],
    quota: int | None,
    adopt: bool,
) -> int:
    """Change a namespace's prefixes or quota.

    The grants of its users follow the prefixes. No event is renamed or deleted.
    """
    if not (added or removed) and quota is None:
        raise click.UsageError("say what to change, with --bytes, --add-prefix or --remove-prefix")
    _check_enforced(place, quota)

    def changed(document: UsersDocument) -> UsersDocument:
        old = place.namespace(document, name)
        if unknown := [prefix for prefix in removed if prefix not in old.prefixes]:
            raise click.UsageError(f"{name} has no prefix {unknown[0]!r}; it has {', '.join(old.prefixes)}")
        prefixes = tuple(each for each in dict.fromkeys((*old.prefixes, *added)) if each not in removed)
        if not prefixes:
            raise click.UsageError(
                f"{name} needs a prefix; `allsource namespaces remove` removes a namespace"
            )
        new = Namespace(name, prefixes, old.quota_bytes if quota is None else quota or None)
        check_allowed((*[each for each in document.namespaces if each != old], new))
        return document.with_changed_namespace(old, new)

    changed(before := place.read())  # its errors come first
    old = place.namespace(before, name).prefixes
    if not adopt and (gained := tuple(each for each in added if not each.startswith(old))):
        check_unused(place, Namespace(name, gained))
    _describe(place, place.namespace(place.change(changed), name))
    return 0


@namespaces.command(cls=FileFirstCommand)
@place_options
@click.argument("name")
@click.option("--erase", is_flag=True, help="First erase and delete all that it has, and give a receipt.")
@dry_run_option("what would stay or be erased")
@yes_option
def remove(place: UsersPlace, name: str, erase: bool, dry_run: bool, yes: bool) -> int:
    """Remove a namespace that no grant names.

    It lists the streams, groups and retention policies that stay. With --erase, it asks, and removes the
    namespace only after a complete receipt. After an interruption, repeat it.
    """

    def removed(document: UsersDocument) -> UsersDocument:
        namespace = place.namespace(document, name)
        if users := [user.name for user in document.users if namespace in user.namespaces()]:
            raise click.UsageError(
                f"the grants of {', '.join(users)} name the namespace {name}. Remove each user, or run"
                f" `{to_type('users', 'revoke', *place.arguments, users[0], '--namespace', name)}`"
            )
        return document.without(namespace)

    removed(before := place.read())  # its errors come first
    if erase:
        erase_contents(place, name, dry_run=dry_run, yes=yes)
    else:
        note_what_stays(place, place.namespace(before, name))
    if dry_run:
        note(NOTHING_CHANGED)
        return 0
    place.change(removed)
    note(f"Removed the namespace {name}.")
    return 0


def _describe(place: UsersPlace, namespace: Namespace) -> None:
    name, prefixes, quota = namespace
    limit = written_size(quota) if quota else "none"
    note(f"Namespace {name}: prefixes {', '.join(prefixes)}; quota {limit}")
    if any("," in prefix for prefix in prefixes):
        note("warning: a comma is part of its prefix. To give several prefixes, repeat the option")
    if all("/" in prefix for prefix in prefixes):
        note(
            f"warning: {name} can have no consumer groups, because a group's name cannot contain a slash."
            " Add a prefix without one, with `allsource namespaces set --add-prefix`"
        )


def _check_enforced(place: UsersPlace, quota: int | None) -> None:
    if quota and place.files and place.files.settings is None:
        raise click.UsageError(
            "`allsource serve` cannot enforce a quota; omit --bytes, or move to a cluster"
        )
