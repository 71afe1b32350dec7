"""Chooses the users with which a restored cluster begins (rule 63)."""

import time
from collections.abc import Iterable, Sequence
from contextlib import suppress

import click

from allsource.cli.output import display_path, note
from allsource.config.document import ConfigFault
from allsource.config.schema import NodeSettings, Settings
from allsource.config.values import file_of
from allsource.node.admission.file import read_users_file
from allsource.node.users.facts import UsersText
from allsource.node.users.local import USERS_KEY, LocalUsers
from allsource.node.users.record import UsersRecord
from allsource.storage.model.times import rfc3339

users_option = click.option(
    "--users",
    "users_from",
    type=click.Choice(("backup", "file")),
    help="Whose users to take, if it is unknown whether the users file is newer than the backup.",
)


def newest(records: Iterable[UsersRecord]) -> UsersRecord | None:
    """The record with the highest revision, if any has one."""
    return max((each for each in records if each.revision), key=lambda each: each.revision, default=None)


def users_metadata(
    record: UsersRecord | None, settings: Settings, nodes: Sequence[NodeSettings], users_from: str | None
) -> dict[str, bytes]:
    """Name the users, and return what the nodes' stores need for them. Raises `UsageError` for a file that
    is either outdated, or was put back to remove somebody."""
    if record is None or not settings.auth.users_file or users_from == "file":
        return {}
    files = []
    for path in dict.fromkeys(file_of(settings.auth.users_file, node.id) for node in nodes):
        with suppress(ConfigFault):  # the restore's report names it
            files.append(file := UsersText(*read_users_file(path)))
            if names := ", ".join(record.doubtful_in(file)):
                if users_from is None:
                    raise click.UsageError(
                        f"{display_path(path)} and the backup differ in the tokens or grants of {names}. If"
                        " the file is outdated, pass --users backup. If it is current, pass --users file"
                    )
                record = record.outdating(file)
    local, result = LocalUsers.restored(record), record
    for file in files:
        with suppress(ConfigFault):  # the node reports a file that cannot be merged
            result = local.knowing(result).taking(file, time.time_ns() // 1000)[0].record
    names = ", ".join(user.name for user in result.content.users) or "none"
    note(
        f"users: {names}. They are those of {rfc3339(record.revision)}, with the later changes in the users"
        " file. If one was removed since, remove it from that file before the start."
    )
    return {USERS_KEY: local.encode()}
