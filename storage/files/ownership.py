"""Gives the files that root creates in another user's directory to that user.

A service runs as a user of its own, and its files are private. It could not read what root restores or
repairs for it. A file system may refuse to change an owner, which is not an error here.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path

from allsource.storage.files.durable import DIRECTORY_MODE
from allsource.storage.platform import IS_POSIX


def inherit_owner(path: Path) -> None:
    """Give a new file or directory to the owner of its parent."""
    with suppress(OSError):
        if owner := _other_owner(path.parent):
            os.chown(path, *owner, follow_symlinks=False)


def make_directories(path: Path) -> None:
    """Create a private directory, unless it exists, and its missing parents. Each inherits its owner."""
    missing = [folder for folder in (path, *path.parents) if not folder.exists()]
    path.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
    for folder in reversed(missing):
        inherit_owner(folder)


def return_to_owner(directory: Path) -> None:
    """Give root's files below a directory to its owner. That user may have placed links to other files of
    root there, so this follows no symbolic link and skips files that have several names."""
    with suppress(OSError):
        if owner := _other_owner(directory):
            for _, folders, files, parent in os.fwalk(directory.resolve()):
                for name in {*folders, *files} - {"lost+found"}:
                    found = os.lstat(name, dir_fd=parent)
                    if found.st_uid == 0 and (found.st_nlink == 1 or stat.S_ISDIR(found.st_mode)):
                        os.chown(name, *owner, dir_fd=parent, follow_symlinks=False)


def _other_owner(directory: Path) -> tuple[int, int] | None:
    """If this process is root: the user and group of a directory that is neither root's nor public."""
    if not IS_POSIX or os.geteuid() != 0:
        return None
    found = directory.stat()
    return None if found.st_uid == 0 or found.st_mode & stat.S_IWOTH else (found.st_uid, found.st_gid)
