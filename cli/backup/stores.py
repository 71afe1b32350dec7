"""The files at a backup's destination: a directory, or a prefix in an S3 bucket.

A name is `FOLDER/FILE`. All calls block, may be made from several threads, and raise `OSError`.
"""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from allsource.storage.files.atomic import NewFile, put
from allsource.storage.files.durable import DIRECTORY_MODE, FILE_MODE, fsync_directory
from allsource.storage.files.ownership import inherit_owner
from allsource.storage.model.errors import InvalidRequest

S3 = "s3://"


class Archived(OSError):
    """A file is in an archive storage class, and cannot be read until the store has restored a copy."""


class Refused(OSError):
    """The store has rejected a request with the error `code`, and would do so again."""

    def __init__(self, message: str, code: str) -> None:
        super().__init__(message)
        self.code = code

    def __reduce__(self) -> tuple[type[Refused], tuple[str, str]]:
        return Refused, (str(self), self.code)


class Archival(NamedTuple):
    """The state of a file in an archive storage class."""

    storage_class: str
    readable_until: str | None = None
    """When its temporary copy expires, in RFC 3339. None if it has none."""


class Version(NamedTuple):
    """Content that a bucket keeps although its file is removed."""

    name: str
    id: str
    """Empty if the store lists the version without an id. The version then cannot be removed."""
    size: int


class Retained(NamedTuple):
    """What a store keeps in a folder apart from its files."""

    versions: list[Version]
    uploads: int
    """The number of unfinished multipart uploads."""
    unknown: list[str]
    """Why the store may keep more than is listed here, such as a refused listing."""


class Store(Protocol):
    """Named files."""

    def sizes(self, folder: str) -> dict[str, int]:
        """The size of each file in a folder, by name."""
        ...

    def read(self, name: str) -> bytes:
        """A file's content. Raises `FileNotFoundError` or `Archived`."""
        ...

    def write(self, name: str, content: bytes) -> None:
        """Create or replace a file, atomically and durably."""
        ...

    def remove(self, name: str, version: str = "") -> None:
        """Remove a file, or the `Version` with this id, if it exists."""
        ...

    def archived(self, folder: str, names: Collection[str]) -> dict[str, Archival]:
        """By name, the state of each of these files that is archived. This reads none of them."""
        ...

    def retained(self, folder: str, removing: Collection[str]) -> Retained:
        """What the store keeps of removed files, and would keep if these files were removed too."""
        ...


class Directory:
    """A `Store` in a directory, whose files only the current user can read."""

    def __init__(self, path: Path) -> None:
        if path.exists() and not path.is_dir():
            raise InvalidRequest(f"{path} is not a directory")
        if (path / "FORMAT").exists():
            raise InvalidRequest(
                f"{path} is a data directory or a checkpoint, as the backup of a directory is; a cluster's"
                " backups need a directory of their own"
            )
        self._path = path

    def sizes(self, folder: str) -> dict[str, int]:
        sizes = {}
        with suppress(FileNotFoundError), os.scandir(self._path / folder) as files:
            for file in files:
                with suppress(FileNotFoundError):  # another process has just renamed or removed it
                    sizes[f"{folder}/{file.name}"] = file.stat().st_size
        return sizes

    def read(self, name: str) -> bytes:
        return (self._path / name).read_bytes()

    def write(self, name: str, content: bytes) -> None:
        path = self._path / name
        if not path.parent.exists():
            for directory in (self._path, path.parent):
                directory.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
                fsync_directory(directory.parent)
            inherit_owner(path.parent)  # give the folder to the destination's owner
        put(NewFile(path, content, FILE_MODE))  # atomic and durable

    def remove(self, name: str, version: str = "") -> None:
        assert not version, "a directory retains no versions"
        (self._path / name).unlink(missing_ok=True)

    def archived(self, folder: str, names: Collection[str]) -> dict[str, Archival]:
        return {}

    def retained(self, folder: str, removing: Collection[str]) -> Retained:
        return Retained(versions=[], uploads=0, unknown=[])
