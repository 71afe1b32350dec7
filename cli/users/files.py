"""Locates and replaces the users file.

All nodes share one file, unless its path contains `{node}`. In that case a command changes all of them, so
that they can be copied to the nodes' machines.
"""

import os
import stat
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from functools import reduce
from pathlib import Path
from typing import NamedTuple

import click
import yaml

from allsource.cli.file_locks import awaited_directory
from allsource.cli.output import display_path, note
from allsource.cli.users.edit import UsersDocument
from allsource.config.document import ConfigFault, Fault, read_text
from allsource.config.load import load_unfinished
from allsource.config.schema import Settings
from allsource.config.server import NAME, is_server_file, load_server_settings
from allsource.config.values import file_of
from allsource.node.admission.file import ENCODED_MAX, read_users_file, users_in
from allsource.node.admission.users import User
from allsource.node.users.facts import UsersText
from allsource.node.users.record import UsersRecord
from allsource.storage.files.atomic import NewFile, put
from allsource.storage.files.durable import FILE_MODE
from allsource.storage.model.stream_names.namespaces import Namespace

type Change = Callable[[UsersDocument], UsersDocument]

_HEAD = "# Users and grants of the cluster {name}. Nodes reload this file automatically.\n"


class UnknownStyle(click.ClickException):
    """A command cannot edit the text."""


class UsersFiles(NamedTuple):
    """The users files of one cluster."""

    cluster: Path
    """The config file."""
    name: str
    """The cluster's name."""
    paths: tuple[Path, ...]
    unwritten: str = ""
    """The value that must still be added to the config file as `auth.users_file`."""
    settings: Settings | None = None
    """None for `allsource serve`."""

    @property
    def there(self) -> list[Path]:
        """The paths that exist."""
        return [path for path in self.paths if path.exists()]

    def read(self) -> UsersDocument:
        """Read the files that name the newest revision. Raises `ConfigFault` if one is invalid, and
        `ClickException` if they differ."""
        files = {path: UsersText(*read_users_file(path)) for path in self.there}
        newest = max((file.revision for file in files.values()), default=0)
        files = {path: file for path, file in files.items() if file.revision == newest}
        if len({file.text for file in files.values()}) > 1:
            raise click.ClickException(
                f"{' and '.join(map(display_path, files))} differ; copy the correct one over the others"
            )
        return next(map(document_of, files.values()), UsersDocument(_HEAD.format(name=self.name), ()))

    def read_existing(self) -> UsersDocument:
        """Like `read`, but raises `UsageError` if there is no file."""
        if not self.there:
            raise click.UsageError(
                f"{display_path(self.paths[0])} does not exist, so {self.cluster} has no users yet;"
                " create it with `allsource users add`"
            )
        return self.read()

    def change(self, make: Change) -> UsersDocument:
        """Write the result of `make` to the files, and return it."""
        with self._locked():
            after = edited(before := self.read(), make, display_path(self.paths[0]))
            self._write(dict.fromkeys(self.paths, after.text), (*before.users, *after.users))
        return after

    def follow(self, record: UsersRecord, before: UsersText, make: Change) -> None:
        """Bring the files up to the revision that `make` has made of `before`. A file with edits that the
        cluster lacks keeps them."""
        try:
            with self._locked():
                files = self._valid()
                texts = {path: record.text for path in self.paths if not path.exists()}
                for path, file in files.items():
                    if not (record.has_considered(file) or file.facts == before.facts):
                        note(f"warning: {display_path(path)} has edits that no node has read yet")
                        with suppress(click.ClickException):
                            texts[path] = edited(document_of(file), make, "").text
                    elif file.revision < record.revision:
                        texts[path] = record.text
                self._write(texts, (*before.users, *record.content.users))
        except OSError as error:
            note(f"warning: the cluster has the change, but {error.filename} does not: {error.strerror}")

    def with_edits(self, record: UsersRecord) -> list[Path]:
        """The files with edits that the cluster lacks."""
        return [path for path, file in self._valid().items() if not record.has_considered(file)]

    def names_revision(self) -> bool:
        """Whether a file was written from the cluster's users."""
        return any(file.revision for file in self._valid().values())

    def _valid(self) -> dict[Path, UsersText]:
        files = {}
        for path in self.paths:
            with suppress(ConfigFault):
                if (text := read_text(path, [], ENCODED_MAX)) is not None:
                    files[path] = UsersText(text)
        return files

    def _locked(self) -> AbstractContextManager[None]:
        """Serializes concurrent commands."""
        for folder in {path.parent for path in self.paths}:
            folder.mkdir(parents=True, exist_ok=True)
        return awaited_directory(self.paths[0].parent)

    def _write(self, texts: Mapping[Path, str], users: Iterable[User]) -> None:
        files = [NewFile(path.resolve(), text.encode(), _mode_of(path)) for path, text in texts.items()]
        known = self.certified_names()
        if new := {user.name for user in users if user.certificate} - known:
            names = "".join(f"{name}\n" for name in sorted(known | new))
            files.append(NewFile(self.certified, names.encode(), _mode_of(self.paths[0])))
        put(*files)

    @property
    def certified(self) -> Path:
        """Lists every name that has had certificates. It outlasts an edit of the users file by hand."""
        return self.paths[0].with_name(f"{self.paths[0].name}.certified")

    def certified_names(self) -> set[str]:
        """The content of `certified`."""
        return set(self.certified.read_text().split()) if self.certified.exists() else set()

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
    of_nodes = settings if isinstance(settings, Settings) else None
    ids = [node.id for node in of_nodes.all_nodes] if of_nodes else [NAME]
    paths = dict.fromkeys(file_of(path, each) for each in ids)
    return UsersFiles(file, settings.cluster_name, tuple(paths), unwritten, of_nodes)


def document_of(file: UsersText) -> UsersDocument:
    """A parsed file, for editing."""
    return UsersDocument(file.text, tuple(file.users), tuple(file.users.namespaces))


def edited(before: UsersDocument, make: Change, where: str) -> UsersDocument:
    """The result of `make`. Raises `UnknownStyle` unless its text parses to what was intended."""
    with suppress(yaml.YAMLError, ConfigFault):  # as when an edit removes an anchor
        after = make(before)
        if document_of(UsersText(after.text)) == after:
            return after
    raise UnknownStyle(
        f"{where} uses a YAML style that this command cannot edit. Start each entry with a dash"
        " (`- name: ...`) and replace its aliases, or edit it by hand"
    )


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
