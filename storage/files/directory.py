"""A node's data directory: its owner, its lock, and how far it is known to be durable.

A cluster can lose data if a process opens a directory that belongs to another node or a newer version, is
half created, or is in use. A directory therefore records its identity, and is claimed before anything in it
is opened::

    FORMAT        JSON: magic, format version, cluster, node and replica id, partitions, creation time; in a
                  checkpoint also the checkpoint marker
    LOCK          locked (flock) by the writer, which stores its pid in it; readers take a shared lock
    SYNCED        how far the storage is known to be synced (`storage.files.synced`)
    RESTORING     present until a restore is complete; identifies what the restore writes
    DAMAGED       present if a corrupt database block was found; describes the corruption
    db/           the backend's files
    checkpoints/  the node's checkpoints (`storage.files.checkpoint`)

Creation writes FORMAT.new, then db/, and then renames FORMAT.new to FORMAT. After a crash in between, the
next start creates the directory again, which is safe because nothing was acknowledged. If FORMAT exists but
db/ is missing, the database is never re-created, because the node would lose its votes (RULES.md rule 9).
`claim_directory` rejects a checkpoint for the same reason; `claim_existing` accepts one.
"""

import os
import re
import shutil
import sys
from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from uuid import uuid4

from allsource.storage.files.durable import (
    DIRECTORY_MODE,
    FILE_MODE,
    explained,
    fsync_directory,
    write_durably,
)
from allsource.storage.files.format import (
    FORMAT,
    FORMAT_NEW,
    Format,
    now_rfc3339,
    read_format,
    write_format,
)
from allsource.storage.files.ownership import make_directories, return_to_owner
from allsource.storage.model.errors import DirectoryInUse, ForeignDirectory
from allsource.storage.platform import IS_POSIX

if IS_POSIX:  # elsewhere, `storage.platform` refuses before a directory is claimed
    import fcntl

_LOCK, _SYNCED, _DATABASE, _DAMAGED = "LOCK", "SYNCED", "db", "DAMAGED"
CHECKPOINTS = "checkpoints"
RESTORING = "RESTORING"
"""The marker file of an incomplete restore."""
UNFINISHED = ".unfinished"
"""The name suffix of a checkpoint under construction. Such a directory is never opened."""
INCOMING = f".incoming{UNFINISHED}"
"""It has a folder for each replica that arrives as tables. Because of its name, a release that cannot
continue those copies removes it when it opens the store."""
_TOKEN = os.urandom(8).hex()
"""Distinguishes processes with the same pid, such as in containers that share a volume."""
# A new file system's root counts as empty, and checkpoints can outlive their database.
HARMLESS = frozenset((_LOCK, "lost+found", CHECKPOINTS, INCOMING))
"""The names that a directory may contain and still count as empty."""
_HALF_MADE = HARMLESS | {FORMAT_NEW, _SYNCED, _DATABASE}


class DataDirectory:
    """A directory that this process has claimed; `release` it when done.

    If it `is_new`, build `database` and then call `made()`.
    """

    def __init__(
        self, path: Path, lock: int | None, format: Format, *, is_new: bool, read_only: bool = False
    ) -> None:
        self.path = path
        self.format = format
        self.is_new = is_new
        self._lock = lock
        self._read_only = read_only
        if lock is not None:
            _claimed.add(lock)

    @property
    def database(self) -> Path:
        """Where the backend keeps its files."""
        return self.path / _DATABASE

    @property
    def synced(self) -> Path:
        """The file of the `SyncedMark`."""
        return self.path / _SYNCED

    @property
    def is_suspect(self) -> bool:
        """Whether this process or an earlier one found a corrupt database block."""
        return (self.path / _DAMAGED).exists()

    @property
    def suspicion(self) -> str:
        """The recorded corruption, one line per finding, or ""."""
        return (self.path / _DAMAGED).read_text(errors="replace") if self.is_suspect else ""

    def suspect(self, corruption: str) -> None:
        """Durably record that a corrupt block was found."""
        write_durably(self.path / _DAMAGED, f"{self.suspicion}{corruption}\n".encode())

    def warn(self, copy: Path) -> None:
        """Copy the corruption record to a copy of the database, which has the same corrupt blocks."""
        if self.is_suspect:
            write_durably(copy / _DAMAGED, self.suspicion.encode())

    def clear(self) -> None:
        """Remove the corruption record, once all corrupt blocks are gone."""
        (self.path / _DAMAGED).unlink(missing_ok=True)
        fsync_directory(self.path)

    def raise_format(
        self, *, has_deletions: bool = False, has_format_4: bool = False, has_format_5: bool = False
    ) -> None:
        """Durably raise the format, before the first record of log format 3, 4 or 5 is written."""
        raised = replace(
            self.format,
            has_deletions=has_deletions or self.format.has_deletions,
            has_format_4=has_format_4 or self.format.has_format_4,
            has_format_5=has_format_5 or self.format.has_format_5,
        )
        self._write_format(raised)

    def note_backlog(self, *, has_backlog: bool) -> None:
        """Durably record whether label rows may be missing."""
        if has_backlog != self.format.has_backlog:
            self._write_format(replace(self.format, has_backlog=has_backlog))

    def _write_format(self, format: Format) -> None:
        with explained(self.path, "write to"):
            write_format(self.path, format)
        self.format = format

    def made(self) -> None:
        """Mark a new directory as complete. Its database must already be durable."""
        with explained(self.path, "finish making"):
            os.rename(self.path / FORMAT_NEW, self.path / FORMAT)
            fsync_directory(self.path)
        self.is_new = False

    def release(self) -> None:
        """Let other processes claim it, also those of its owner if root has written to it."""
        if self._lock is not None and self._lock in _claimed:  # not in a child that was forked meanwhile
            _claimed.remove(self._lock)
            if not self._read_only:
                return_to_owner(self.path)
            os.close(self._lock)


_claimed: set[int] = set()
"""The lock descriptors that this process holds."""


def _forget_claims() -> None:
    """Close the parent's locks in a forked child, which would otherwise hold them until it exits."""
    while _claimed:
        os.close(_claimed.pop())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_claims)


def claim_directory(
    path: Path, *, cluster_id: str, node_id: str, partitions: int, restores: bool = False
) -> DataDirectory:
    """Claim `path` for this node, creating it if it is empty or missing. A restore sets `restores`.

    Raises `DirectoryInUse`, `ForeignDirectory`, `FormatTooNew`, `Corrupt`, or `StorageFault` for an I/O
    error. A rejected directory is left unchanged.
    """
    _refuse_unfinished(path)
    with explained(path, "use"):
        path.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
        names = {entry.name for entry in path.iterdir()}
        if RESTORING in names and not restores:
            raise _half_restored(path)
        if FORMAT not in names:
            _refuse_foreign_files(path, names - {RESTORING})
        elif (format := read_format(path)) is not None:
            _refuse_checkpoint(path, format)  # before the lock, which writes to a file
        lock = take_lock(path)
        try:
            format = read_format(path)
            if format is not None:
                _check_owner(path, format, cluster_id, node_id, partitions)
                return DataDirectory(path, lock, format, is_new=False)
            made = Format(
                cluster_id,
                node_id,
                uuid4().hex,
                partitions,
                now_rfc3339(),
            )
            write_durably(path / FORMAT_NEW, made.encode())
            return DataDirectory(path, lock, made, is_new=True)
        except BaseException:
            os.close(lock)
            raise


def claim_existing(path: Path, *, read_only: bool = False) -> DataDirectory:
    """Claim any owner's data directory or checkpoint, to verify or adopt it. With `read_only`, share it
    with other readers and write nothing.

    Raises the errors of `claim_directory`; `ForeignDirectory` if it is not an allsource directory.
    """
    _refuse_unfinished(path)
    with explained(path, "use"):
        if (path / RESTORING).exists():
            raise _half_restored(path)
        if read_format(path) is None:
            raise ForeignDirectory(
                f"{path} is not a data directory of allsource (it has no file {FORMAT});"
                " name one of a node, of a repository, or a checkpoint",
                path=str(path),
            )
        lock = _share_lock(path) if read_only else take_lock(path)
        try:
            format = read_format(path)  # read it again under the lock
            assert format is not None, f"{path / FORMAT} vanished"
            return DataDirectory(path, lock, format, is_new=False, read_only=read_only)
        except BaseException:
            if lock is not None:
                os.close(lock)
            raise


def claim_to_read(path: Path, *, cluster_id: str, node_id: str, partitions: int) -> DataDirectory:
    """Claim this node's existing directory read-only. Rejects what `claim_directory` rejects."""
    directory = claim_existing(path, read_only=True)
    try:
        _refuse_checkpoint(path, directory.format)
        _check_owner(path, directory.format, cluster_id, node_id, partitions)
    except BaseException:
        directory.release()
        raise
    return directory


def _half_restored(path: Path) -> ForeignDirectory:
    return ForeignDirectory(
        f"{path} holds a restore that did not finish; run `allsource restore` again",
        path=str(path),
    )


def _refuse_unfinished(path: Path) -> None:
    if path.name.endswith(UNFINISHED):
        raise ForeignDirectory(
            f"{path} is a checkpoint that was never finished; remove it, and take another one",
            path=str(path),
        )


def _refuse_checkpoint(path: Path, format: Format) -> None:
    if format.checkpoint is not None:
        raise ForeignDirectory(
            f"{path} is a checkpoint of {format.source}, taken {format.checkpoint.taken}: it lacks the"
            " votes and acknowledgements that were given later, so a node that started from it could lose"
            " acknowledged events. Give the node its own directory back, or keep it stopped: its peers hold"
            " the events. To read the checkpoint, open it as a repository:"
            f' open_repository("rocksdb://{path.absolute()}")',
            path=str(path),
        )


def _refuse_foreign_files(path: Path, names: set[str]) -> None:
    allowed = _HALF_MADE if FORMAT_NEW in names else HARMLESS
    foreign = sorted(names - allowed)
    if foreign:
        raise ForeignDirectory(
            f"{path} is not empty and not a data directory of allsource (it holds {foreign[0]!r});"
            " set data_dir to the one that this node had, or for a new cluster to an empty or new"
            " directory",
            path=str(path),
        )


def take_lock(path: Path) -> int:
    """Lock a directory for this process, until the descriptor is closed; raises `DirectoryInUse`."""
    lock = os.open(path / _LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise _in_use(path, lock) from None
    try:
        os.ftruncate(lock, 0)
        os.pwrite(lock, f"{os.getpid()}\n{_TOKEN}\n{_command()}\n".encode(errors="replace"), 0)
    except BaseException:  # on a full disk
        os.close(lock)
        raise
    return lock


def _command() -> str:
    """The start of this process's command line. It ends before the options, which may be secret."""
    program, *rest = sys.orig_argv or [""]
    words = takewhile(lambda word: word == "-m" or not re.search(r"^-|[=@\n]", word), rest[:3])
    return " ".join([os.path.basename(program), *words])[:200]


def _share_lock(path: Path) -> int | None:
    """Keep writers out of a directory without writing to it; raises `DirectoryInUse`. Returns None if it
    has no lock file or its file system has no locks: no writer can have it open then."""
    try:
        lock = os.open(path / _LOCK, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    try:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        raise _in_use(path, lock) from None
    except OSError:
        os.close(lock)
        return None
    return lock


def _in_use(path: Path, lock: int) -> DirectoryInUse:
    """The error for a lock that somebody else holds. Closes `lock`."""
    holder, token, command, *_ = *os.read(lock, 1024).decode(errors="replace").split("\n"), "", ""
    holder, details = holder.strip() or "unknown", {}
    try:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        if (holder, token) == (str(os.getpid()), _TOKEN):
            who, advice = f"this process ({holder}) already", "reuse that store, or close it first"
        else:
            who = f"the process {holder} ({command})" if command else f"the process {holder}"
            advice = "stop that process or choose another data_dir"
        where, details = f"in use by {who}; {advice}", {"holder": who}
    else:  # the file names the last writer, which is gone
        holder, where = "unknown", "in use by `allsource verify` or `allsource restore`; wait until it ends"
    finally:
        os.close(lock)
    return DirectoryInUse(f"{path} is {where}", path=str(path), pid=holder, **details)


def _check_owner(path: Path, format: Format, cluster_id: str, node_id: str, partitions: int) -> None:
    for what, setting, theirs, ours in (
        ("cluster", "cluster_id (by default derived from cluster_name)", format.cluster_id, cluster_id),
        ("node", "the node's id", format.node_id, node_id),
        ("partition count", "partitions", format.partitions, partitions),
    ):
        if theirs != ours:
            raise ForeignDirectory(
                f"{path} belongs to {what} {theirs!r}, not {ours!r}; correct data_dir or {setting}",
                path=str(path),
                found=theirs,
                expected=ours,
            )


# -- restoring
#
# A node that started with only some of the events could win an election against one that has all. The
# directory therefore holds the marker file RESTORING from before the first write until every directory of
# the new cluster is complete. Only a restore can claim a marked directory. It continues there if it has the
# same plan. Otherwise it empties the directory, which is safe because it was never used.


def check_empty(paths: Sequence[Path], cluster_id: str) -> None:
    """Raise `ForeignDirectory` unless each directory is missing, empty, or left by an interrupted restore.
    `cluster_id` is the id of the new cluster."""
    names: dict[Path, set[str]] = {}
    for path in paths:
        with explained(path, "use"):
            names[path] = {entry.name for entry in path.iterdir()} if path.exists() else set()
    left = [path for path in paths if RESTORING in names[path]]
    for path in paths:
        if path in left or not (contents := sorted(names[path] - HARMLESS)):
            continue
        made = read_format(path) if left else None
        if made is not None and made.cluster_id == cluster_id:  # the markers are removed one by one
            raise ForeignDirectory(
                f"{path} is already restored: the previous attempt was interrupted just before it"
                " finished. Nothing was changed; restore only the remaining nodes (--id), from the"
                " same checkpoints",
                path=str(path),
            )
        raise ForeignDirectory(
            f"{path} is not empty (it holds {contents[0]!r}); restore into an empty or new directory."
            " Nothing was changed",
            path=str(path),
        )


def claim_to_restore(
    path: Path, cluster_id: str, node_id: str, partitions: int, plan: bytes, *, resumes: bool
) -> DataDirectory:
    """Claim an empty directory (`check_empty`) for this node, and mark it with `plan`, which identifies
    everything that the restore writes. Removes what an earlier attempt left, unless this one `resumes` and
    has the same plan. Raises `DirectoryInUse` if that attempt is still running."""
    marker, content = path / RESTORING, b"%b %b\n" % (plan, node_id.encode())
    with explained(path, "prepare"):
        make_directories(path)
        lock = take_lock(path)
        try:
            check_empty([path], cluster_id)  # check again under the lock
            if not (resumes and marker.exists() and marker.read_bytes() == content):
                write_durably(marker, b"")  # no later attempt may continue in a half-emptied directory
                for entry in path.iterdir():
                    if entry.name not in HARMLESS and entry != marker:
                        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
                fsync_directory(path)
                write_durably(marker, content)
        finally:
            os.close(lock)
    return claim_directory(
        path, cluster_id=cluster_id, node_id=node_id, partitions=partitions, restores=True
    )


def restored(path: Path) -> None:
    """Remove the marker from a claimed directory, once all directories are completely restored."""
    with explained(path, "finish restoring"):
        (path / RESTORING).unlink()
        fsync_directory(path)
