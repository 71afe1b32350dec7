"""Decides where a command reads and changes the users: in the cluster, or only in the users file.

A change goes to the cluster, and then to the file on this machine. Only the file changes if it is how the
nodes get their users: before their first start, during an upgrade, or in a deployment that copies it.
"""

from collections.abc import Callable
from functools import partial, wraps
from pathlib import Path
from typing import Any

import click

from allsource.cli.config_file import config_without_node, find_config, optional_config_argument
from allsource.cli.loop import run_loop
from allsource.cli.output import display_path, note
from allsource.cli.targets import (
    Target,
    TlsFiles,
    connection_options,
    find_target,
    nodes_in_environment,
    standalone_of,
)
from allsource.cli.users.edit import UsersDocument
from allsource.cli.users.files import Change, UnknownStyle, UsersFiles, document_of, edited, users_files_of
from allsource.cli.users_api import FilesDecide, NoNode, UsersApi
from allsource.cli.web import web_of
from allsource.config.schema import Settings
from allsource.config.values import is_loopback, written_address
from allsource.node.admission.users import User, revoked_in
from allsource.node.users.facts import UsersText
from allsource.node.users.record import StoredUsers, UsersRecord
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.stream_names.namespaces import Namespace

ATTEMPTS_MAX = 50
"""How often a change is made again after another one came first."""


class UnknownName(click.UsageError):
    """There is no such user or namespace."""


class UsersPlace:
    """The users of one cluster, or of `allsource serve`. `files` is None without a config file, and `api`
    is None if no node is to be asked."""

    def __init__(
        self, files: UsersFiles | None, api: Callable[[], UsersApi] | None, target: Target | None
    ) -> None:
        self.files, self.target = files, target
        self.is_file_only = api is None and files is not None and not files.unwritten
        self._make_api = api
        self._api: UsersApi | None = None
        self._where = "the cluster" if files is None else display_path(files.paths[0])

    def read(self, *, must_exist: bool = False) -> UsersDocument:
        """The current users and namespaces. With `must_exist`, a missing file is an error."""
        try:
            if (stored := self._stored()) is not None and stored.record.revision:
                return document_of(stored.record.content)
        except click.ClickException as error:
            if self.files is None or self.target is not None:
                raise
            if self.files.there and (not isinstance(error, NoNode) or self.files.names_revision()):
                note(f"allsource: {error.message}; showing {self._where}")
        if self.files is None:
            raise click.ClickException("the cluster has not stored its users yet; pass its config file")
        return self.files.read_existing() if must_exist else self.files.read()

    def change(self, make: Change) -> UsersDocument:
        """Apply `make`, which may be called several times, and return its result."""
        for _ in range(ATTEMPTS_MAX):
            try:
                stored = self._stored()
            except click.ClickException as error:
                return self._instead_of_cluster(make, error)
            if stored is None:
                assert self.files is not None
                return self.files.change(make)
            if (after := self._in_cluster(make, stored.record)) is not None:
                return after
        raise click.ClickException("other commands keep changing the users; nothing was changed, try again")

    def _stored(self) -> StoredUsers | None:
        if self._make_api is None:
            return None
        api = self._api = self._api or self._make_api()
        return run_loop(api.read())

    def _instead_of_cluster(self, make: Change, error: click.ClickException) -> UsersDocument:
        """A file that names a revision has been changed through the nodes before, so nobody copies it."""
        files = self.files
        if files is None:
            raise click.ClickException(f"{error.message}. Nothing was changed")
        is_silent = isinstance(error, NoNode)
        is_copied = not files.names_revision() or (is_silent and _is_local(files))
        if not (isinstance(error, FilesDecide) or (is_copied and self.target is None)):
            raise click.ClickException(
                f"{error.message}. Nothing was changed. To change only {self._where}, pass --file-only"
            )
        after = files.change(make)
        if not is_silent:
            note(
                f"warning: only {self._where} was changed, because {error.message}. Copy it to every node."
            )
        elif not _is_local(files):
            note(f"No node responds, so only {self._where} was changed. It applies once a node reads it.")
        return after

    def _in_cluster(self, make: Change, record: UsersRecord) -> UsersDocument | None:
        """None if another change came first."""
        assert self._api is not None
        files, before = self.files, record.content
        self._where = "the cluster"
        if not record.revision:
            raise click.ClickException(
                "the cluster has no majority to store its users; nothing was changed"
            )
        unsent = files.with_edits(record) if files else []
        try:
            after = _edited_in_any_style(before, make)
        except UnknownName:
            if files is None or not unsent:
                raise
            reason = "it has edits that the cluster lacks, and the change depends on them"
            self._where = display_path(files.paths[0])
            return self._instead_of_cluster(make, FilesDecide(reason))
        if (stored := run_loop(self._api.replace(record.revision, after.text))) is None:
            return None
        if files is not None:
            files.follow(stored.record, before, make)
        if not stored.in_force and not before.facts.keys() <= UsersText(after.text).facts.keys():
            raise click.ClickException(
                "the change is stored, but too few nodes have confirmed it. If the others are running and"
                " cut off from this one, they keep the earlier users until they reconnect"
            )
        return after

    def named(self, document: UsersDocument, name: str) -> User:
        """The user of this name; raises `UsageError` if there is none."""
        for user in document.users:
            if user.name == name:
                return user
        known = ", ".join(user.name for user in document.users) or "nobody"
        raise UnknownName(f"{self._where} has no user {name!r}; it has {known}")

    def check_new(self, document: UsersDocument, user: User) -> None:
        """Raise `UsageError` if the name is taken, or an earlier user's certificates would work again."""
        name = user.name
        if any(other.name == name for other in document.users):
            raise click.UsageError(
                f"{self._where} already has a user {name}. Run `allsource users rotate` for a new token,"
                " or `allsource users grant` for more roles"
            )
        used = revoked_in(document.text) | (self.files.certified_names() if self.files else set())
        if user.certificate and name in used:
            files = (self.files.certified, self.files.paths[0]) if self.files else ()
            raise click.UsageError(
                f"an earlier user {name} had certificates, which would work again. Choose another name,"
                f" such as {name}-2. If they have expired or their CA is gone, remove the lines with {name}"
                f" from {' and '.join(map(display_path, files)) or 'the users file'}"
            )

    def namespace(self, document: UsersDocument, name: str) -> Namespace:
        """The namespace of this name; raises `UsageError` if there is none."""
        for namespace in document.namespaces:
            if namespace.name == name:
                return namespace
        known = ", ".join(each.name for each in document.namespaces) or "none"
        raise UnknownName(
            f"{self._where} has no namespace {name!r}; it has {known}."
            " `allsource namespaces add` declares one"
        )

    @property
    def arguments(self) -> tuple[object, ...]:
        """What selects this place in a suggested command."""
        return (self.files.cluster,) if self.files else ()

    def note_remaining_steps(self) -> None:
        """See `UsersFiles.note_remaining_steps`."""
        if self.files is not None:
            self.files.note_remaining_steps()


def _edited_in_any_style(before: UsersText, make: Change) -> UsersDocument:
    """A file's aliases or brackets must not keep a command from revoking a token in the cluster."""
    try:
        return edited(document_of(before), make, "")
    except UnknownStyle:
        return edited(document_of(UsersText.of(before.facts)), make, "the cluster's users file")


def _is_local(files: UsersFiles) -> bool:
    """Whether the nodes read these very files when they start."""
    return files.settings is not None and all(is_loopback(node.host) for node in files.settings.nodes)


def _api_of_config(settings: Settings) -> UsersApi:
    try:
        web = web_of(settings)
    except InvalidRequest as error:  # the certificates do not exist yet
        raise NoNode(error.message) from None
    addresses = [written_address(node.host, node.http_port) for node in settings.nodes]
    return UsersApi(web, addresses, settings.cluster_id)


def _api_of_target(target: Target) -> UsersApi:
    async def addresses() -> list[str]:
        async with target.connect() as client:
            return [node["http_address"] for node in (await client.cluster())["nodes"]]

    return UsersApi(target.web, target.http_addresses or run_loop(addresses()), target.cluster_id)


def place_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add FILE and the connection options to a command, which receives them as one `place`."""

    @optional_config_argument
    @connection_options(
        "A node's peer port, in place of FILE. It needs the token or certificate of an admin.",
        "File with the access token of an admin. By default the cluster secret in FILE.",
    )
    @click.option("--file-only", is_flag=True, help="Ask no node, and use only the users file.")
    @wraps(command)
    def with_place(
        *,
        file: Path | None,
        nodes: tuple[str, ...],
        secret_file: Path | None,
        tls_files: TlsFiles,
        file_only: bool,
        **options: Any,
    ) -> Any:
        if file is None and not nodes and not file_only and find_config() is None:
            nodes = () if standalone_of(named := nodes_in_environment()) else named
        has_target = bool(nodes or secret_file or any(tls_files))
        if standalone_of(nodes) or (file_only and has_target):
            raise click.UsageError(
                "--node and the credentials are for a cluster's nodes; for a users file, pass only FILE"
            )
        file = file or (None if nodes else config_without_node())
        files = None if file is None else users_files_of(file)
        if has_target:
            target = find_target(file, nodes, secret_file, 5.0, tls_files)
            return command(place=UsersPlace(files, partial(_api_of_target, target), target), **options)
        settings = None if files is None or files.unwritten or file_only else files.settings
        api = None if settings is None else partial(_api_of_config, settings)
        return command(place=UsersPlace(files, api, None), **options)

    return with_place
