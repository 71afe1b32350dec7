"""Locates and replaces the users file.

All nodes share one file, unless its path contains `{node}`. In that case the files must be identical, and a
command changes all of them so that they can be copied to the nodes' machines.
"""

import os
import stat
from collections.abc import Callable, Iterable
from functools import reduce
from pathlib import Path
from typing import NamedTuple

import click

from allsource.cli.atomic_file import NewFile, put
from allsource.cli.file_locks import awaited_directory
from allsource.cli.output import display_path, note
from allsource.cli.users.edit import UsersDocument
from allsource.config.document import ConfigFault, Fault, read_text
from allsource.config.load import load_unfinished
from allsource.config.server import NAME, ServerSettings, is_server_file, load_server_settings
from allsource.config.values import file_of
from allsource.node.admission.file import ENCODED_MAX, users_in
from allsource.node.admission.users import User, revoked_in
from allsource.storage.files.durable import FILE_MODE
from allsource.storage.model.stream_names.namespaces import Namespace

_HEAD = "# Users and grants of the cluster {name}. Nodes reload this file automatically.\n"


class UsersFiles(NamedTuple):
    """The users files of one cluster."""

    cluster: Path
    """The config file."""
    name: str
    """The cluster's name."""
    paths: tuple[Path, ...]
    unwritten: str = ""
    """The value that must still be added to the config file as `auth.users_file`."""

    @property
    def there(self) -> list[Path]:
        """The paths that exist."""
        return [path for path in self.paths if path.exists()]

    def read(self) -> UsersDocument:
        """Read the files. Raises `ConfigFault` if they are invalid, and `ClickException` if they differ."""
        faults: list[Fault] = []
        texts = {path: read_text(path, faults, ENCODED_MAX) or "" for path in self.there}
        if len(set(texts.values())) > 1:
            raise click.ClickException(
                f"{' and '.join(map(display_path, texts))} differ; copy the correct one over the others"
            )
        for path, text in texts.items():
            users = users_in(text, faults)
            if faults:
                raise ConfigFault(path, faults)
            return UsersDocument(text, tuple(users), tuple(users.namespaces))
        return UsersDocument(_HEAD.format(name=self.name), ())

    def change(self, make: Callable[[UsersDocument], UsersDocument]) -> UsersDocument:
        """Write the result of `make` to the files, and return it. A lock serializes concurrent commands."""
        for folder in {path.parent for path in self.paths}:
            folder.mkdir(parents=True, exist_ok=True)
        with awaited_directory(self.paths[0].parent):
            after = make(before := self.read())
            if not _parses_as_intended(after):
                raise click.ClickException(
                    f"{display_path(self.paths[0])} uses a YAML style that this command cannot edit. Start"
                    " each entry with a dash (`- name: ...`) and replace its aliases, or edit it by hand"
                )
            files = [NewFile(path.resolve(), after.text.encode(), _mode_of(path)) for path in self.paths]
            known = self._certified_names()
            if new := {user.name for user in (*before.users, *after.users) if user.certificate} - known:
                names = "".join(f"{name}\n" for name in sorted(known | new))
                files.append(NewFile(self.certified, names.encode(), _mode_of(self.paths[0])))
            put(*files)
        return after

    @property
    def certified(self) -> Path:
        """Lists every name that has had certificates. It outlasts an edit of the users file by hand."""
        return self.paths[0].with_name(f"{self.paths[0].name}.certified")

    def _certified_names(self) -> set[str]:
        return set(self.certified.read_text().split()) if self.certified.exists() else set()

    def check_not_revoked(self, document: UsersDocument, name: str) -> None:
        """Raise `UsageError` if a new user of this name would accept an earlier user's certificates."""
        if name in revoked_in(document.text) | self._certified_names():
            raise click.UsageError(
                f"an earlier user {name} had certificates, which would work again. Choose another name,"
                f" such as {name}-2. If they have expired or their CA is gone, remove the lines with {name}"
                f" from {display_path(self.certified)} and {display_path(self.paths[0])}"
            )

    def named(self, document: UsersDocument, name: str) -> User:
        """The user of this name; raises `UsageError` if there is none."""
        for user in document.users:
            if user.name == name:
                return user
        known = ", ".join(user.name for user in document.users) or "nobody"
        raise click.UsageError(f"{display_path(self.paths[0])} has no user {name!r}; it has {known}")

    def namespace(self, document: UsersDocument, name: str) -> Namespace:
        """The namespace of this name; raises `UsageError` if there is none."""
        for namespace in document.namespaces:
            if namespace.name == name:
                return namespace
        known = ", ".join(each.name for each in document.namespaces) or "none"
        raise click.UsageError(
            f"{display_path(self.paths[0])} has no namespace {name!r}; it has {known}."
            " `allsource namespaces add` declares one"
        )

    def note_remaining_steps(self) -> None:
        """Say how to make the nodes use the file, if the config file does not name it."""
        if self.unwritten:
            note(
                "If HTTP clients without tokens are running, first read"
                " docs/operating/secure-running-cluster.md (`auth.anonymous`).\n"
                f"Put these lines in {self.cluster}, in place of any `auth` section, and restart its nodes"
                " one at a time. Until then, the nodes ignore the users file:\n"
                f"auth:\n  users_file: {self.unwritten}"
            )


def users_files_of(file: Path) -> UsersFiles:
    """The users files that a config file names, or should name (see `unwritten`)."""
    settings = load_server_settings(file) if is_server_file(file) else load_unfinished(file)
    path, unwritten = settings.auth.users_file, ""
    if not path:
        unwritten = f"users/{settings.cluster_name}.yaml"
        path = str(Path(os.path.abspath(file)).parent / unwritten)
    ids = [NAME] if isinstance(settings, ServerSettings) else [node.id for node in settings.all_nodes]
    paths = dict.fromkeys(file_of(path, each) for each in ids)
    return UsersFiles(file, settings.cluster_name, tuple(paths), unwritten)


def _parses_as_intended(document: UsersDocument) -> bool:
    """Whether the text parses to the intended users and namespaces."""
    faults: list[Fault] = []
    users = users_in(document.text, faults)
    return (tuple(users), tuple(users.namespaces)) == (document.users, document.namespaces) and not faults


def check_allowed(namespaces: Iterable[Namespace], user: User | None = None) -> None:
    """Raise `UsageError` for a name, prefix or pattern that the users file does not allow."""
    document = reduce(UsersDocument.with_namespace, namespaces, UsersDocument("", ()))
    faults: list[Fault] = []
    users_in((document.with_user(user) if user else document).text, faults)
    if faults:
        raise click.UsageError("; ".join(fault.message for fault in faults))


def _mode_of(path: Path) -> int:
    """An existing file keeps its mode, because the node may read it through the file's group."""
    return stat.S_IMODE(path.stat().st_mode) if path.exists() else FILE_MODE
