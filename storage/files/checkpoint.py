"""Checkpoints: complete copies of a data directory, created atomically.

A checkpoint has the layout of a data directory (`directory`), and its FORMAT marks it as a checkpoint.
`allsource verify --data-dir` can check it, and a repository can read it or turn it into an independent
store (`rocksdb.adoption`). A node never starts from one, because it lacks later votes and acknowledgements
(RULES.md rule 9); `claim_directory` rejects it.

A checkpoint is built in a locked directory `.NAME.unfinished`, with FORMAT written last, then fsynced and
renamed. A crash leaves at most that directory, which nothing opens. The next attempt with the same name
removes it. So does the next start of the store, if it is in the data directory or in `checkpoints/`.

This module is independent of RocksDB; `rocksdb.checkpoint` supplies the contents.
"""

import errno
import os
import re
import shutil
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

import msgspec

from allsource.storage.files.directory import CHECKPOINTS, INCOMING, UNFINISHED, take_lock
from allsource.storage.files.disk_full import means_full
from allsource.storage.files.durable import DIRECTORY_MODE, explained, fsync, fsync_directory, write_durably
from allsource.storage.files.format import CheckpointMark, Format, now_rfc3339, read_format
from allsource.storage.model.errors import (
    AllsourceError,
    DirectoryInUse,
    DiskFull,
    InvalidRequest,
    NotFound,
    Rejected,
    StorageFault,
)

_NAME = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,63}")
_COPY_BYTES = 1 << 20
NO_LINKS = frozenset((errno.EXDEV, errno.EPERM, errno.EMLINK, errno.EOPNOTSUPP, errno.ENOSYS))
"""What `os.link` fails with where files cannot be hard-linked."""


class CheckpointExists(Rejected):
    """The checkpoint's target path already exists."""

    code = "checkpoint_exists"


class CheckpointFailed(Rejected):
    """The checkpoint could not be created. No partial copy remains, and the store is unaffected."""

    code = "checkpoint_failed"


class TooManyCheckpoints(Rejected):
    """The node already has the maximum number of checkpoints."""

    code = "too_many_checkpoints"


class CheckpointInfo(NamedTuple):
    """A checkpoint in a directory of checkpoints."""

    name: str
    taken: str
    """The creation time (RFC 3339). Empty once the checkpoint was restored as a repository."""
    size_bytes: int
    """The total size of its files. Most are hard links, shared with the store until it deletes them."""


def check_name(name: str) -> str:
    """Return `name` if it is valid as a checkpoint's directory name. Raises `InvalidRequest`."""
    if not _NAME.fullmatch(name):
        raise InvalidRequest(
            "a checkpoint's name must be 1 to 64 letters, digits, '.', '_' or '-' and must not begin"
            f" with a dot; got {name[:80]!r}"
        )
    _check_ending(name)
    return name


def _check_ending(name: str) -> None:
    if name.endswith(UNFINISHED):
        raise InvalidRequest(f"names that end with {UNFINISHED} are reserved; {name!r} cannot be used")


def place_for(data_dir: Path, name: str) -> Path:
    """The path of a node's checkpoint with this name. Creates its parent directory durably."""
    place = data_dir / CHECKPOINTS / check_name(name)
    with _explained(place):
        if not place.parent.is_dir():
            place.parent.mkdir(DIRECTORY_MODE, exist_ok=True)
            fsync_directory(data_dir)
    return place


def marked(source: Format, incarnation: int) -> Format:
    """The FORMAT of a checkpoint that is taken now."""
    mark = CheckpointMark(uuid4().hex, now_rfc3339(), incarnation)
    return Format(
        source.cluster_id,
        source.node_id,
        source.replica_id,
        source.partitions,
        source.created,
        mark,
        has_deletions=source.has_deletions,
        has_format_4=source.has_format_4,
        has_format_5=source.has_format_5,
        has_backlog=source.has_backlog,
    )


@contextmanager
def built_at(target: Path) -> Iterator[Path]:
    """Yield a temporary directory, and durably rename it to `target` when the `with` block ends.

    The block must sync the files that it writes. On any error, nothing remains. Raises `CheckpointExists`,
    `CheckpointFailed`, `DiskFull` or `InvalidRequest`. An `AllsourceError` from the block propagates.
    """
    _check_ending(target.name)
    _check_target(target)
    place = target.with_name(f".{target.name}{UNFINISHED}")
    with _explained(target):
        lock = _take_place(place)
        try:
            yield place
            fsync_directory(place)
            _check_target(target)
            os.rename(place, target)
            place = target
            fsync_directory(target.parent)
        except BaseException:
            shutil.rmtree(place, ignore_errors=True)
            raise
        finally:
            os.close(lock)


def _check_target(target: Path) -> None:
    if os.path.lexists(target):
        raise CheckpointExists(
            f"{target} exists already; choose another name, or remove it first", path=str(target)
        )
    if not target.parent.is_dir():
        raise CheckpointFailed(f"{target.parent} is not a directory; create it first", path=str(target))


def _take_place(place: Path) -> int:
    """Create the directory, or empty one that a killed process left. Returns its lock."""
    if place.is_symlink():  # allsource creates no symbolic links, so the target is not ours to empty
        raise CheckpointFailed(f"{place} is a symbolic link; remove it first", path=str(place))
    is_new = not place.exists()
    place.mkdir(DIRECTORY_MODE, exist_ok=True)
    try:
        lock = take_lock(place)
    except DirectoryInUse as error:
        raise CheckpointFailed(
            f"the process {error.details['pid']} is making a checkpoint of this name; wait for it"
        ) from None
    except OSError:
        if is_new:
            shutil.rmtree(place, ignore_errors=True)
        raise
    try:
        for left in place.iterdir():
            if left.is_dir() and not left.is_symlink():
                shutil.rmtree(left)
            elif left.name != "LOCK":
                left.unlink()
    except BaseException:
        os.close(lock)
        raise
    return lock


@contextmanager
def scratch(directory: Path) -> Iterator[Path]:
    """Yield a temporary subdirectory. If the process is killed, `sweep` removes it later."""
    place = directory / f".{uuid4().hex}{UNFINISHED}"
    lock = _take_place(place)
    try:
        yield place
    finally:
        shutil.rmtree(place, ignore_errors=True)
        os.close(lock)


def sweep(directory: Path) -> None:
    """Remove what killed processes left unfinished in a directory; what cannot be removed stays."""
    for left in directory.glob(f".*{UNFINISHED}"):
        if left.is_symlink() or left.name == INCOMING:
            continue
        try:
            lock = take_lock(left)
        except OSError, DirectoryInUse:
            continue
        shutil.rmtree(left, ignore_errors=True)
        os.close(lock)


def list_checkpoints(checkpoints: Path) -> list[CheckpointInfo]:
    """The finished checkpoints in a directory (which need not exist), by name."""
    if not checkpoints.is_dir():
        return []
    listed = []
    for path in sorted(checkpoints.iterdir()):
        if not path.name.startswith("."):
            with suppress(StorageFault):  # not a checkpoint, or being removed
                listed.append(read_checkpoint(path))
    return listed


def check_checkpoint_limit(checkpoints: Path, limit: int) -> None:
    """Raise `TooManyCheckpoints` if one more would be more than `limit` in a directory."""
    if not checkpoints.is_dir():
        return
    count = sum(not name.startswith(".") for name in os.listdir(checkpoints))
    if count >= limit:
        raise TooManyCheckpoints(
            f"there are {count} checkpoints, and this node keeps at most {limit} (limits.checkpoints_max): "
            "each keeps old files on the disk; remove one first",
            limit=limit,
        )


def remove_checkpoint(checkpoints: Path, name: str) -> CheckpointInfo:
    """Permanently remove a checkpoint, and return its metadata. Raises `InvalidRequest` for an invalid
    name, `NotFound`, or `CheckpointFailed` if it is in use or is no longer a checkpoint."""
    place = checkpoints / check_name(name)
    if place.is_symlink() or not place.is_dir():
        raise NotFound(f"there is no checkpoint {name!r} on this node", checkpoint=name)
    try:
        checkpoint = read_checkpoint(place)
    except StorageFault as error:
        raise CheckpointFailed(
            f"{place} is not a checkpoint; nothing was removed", path=str(place)
        ) from error
    if not checkpoint.taken:
        raise CheckpointFailed(
            f"{place} was restored as a repository and may have events of its own; nothing was removed: "
            "remove the directory yourself if they are not needed",
            path=str(place),
        )
    with _explained(place):
        try:
            lock = take_lock(place)
        except DirectoryInUse as error:
            raise CheckpointFailed(f"{error.message}; nothing was removed", path=str(place)) from None
        try:
            # Rename first, so that a crash leaves a directory that `sweep` removes, not a partial
            # checkpoint.
            gone = checkpoints / f".{uuid4().hex}{UNFINISHED}"
            os.rename(place, gone)
            fsync_directory(checkpoints)
            shutil.rmtree(gone, ignore_errors=True)
        finally:
            os.close(lock)
    return checkpoint


def read_checkpoint(path: Path) -> CheckpointInfo:
    """Return the metadata of the checkpoint at `path`. Raises `StorageFault` if there is none."""
    format = read_format(path)
    if format is None:
        raise StorageFault(f"{path} is not a checkpoint: it has no FORMAT", path=str(path))
    taken = format.checkpoint.taken if format.checkpoint is not None else ""
    return CheckpointInfo(path.name, taken, size_of(path))


def size_of(path: Path) -> int:
    """Bytes of all files under a directory, which may be in use."""
    total = 0
    for directory, _, names in os.walk(path):
        for name in names:
            try:
                total += os.stat(os.path.join(directory, name)).st_size
            except FileNotFoundError:  # it is being removed or opened concurrently
                continue
    return total


def can_link(file: Path, directory: Path) -> bool:
    """Whether files from there can be hard-linked into the directory (it is on the same file system)."""
    probe = directory / "probe"
    try:
        os.link(file, probe)
    except OSError as error:
        if error.errno in NO_LINKS:
            return False
        raise
    probe.unlink()
    return True


def copy_files(source: Path, target: Path) -> None:
    """Copy the files of a directory (it has no directories) into a new one."""
    target.mkdir(DIRECTORY_MODE)
    for path in source.iterdir():
        with path.open("rb") as read, (target / path.name).open("xb") as written:
            shutil.copyfileobj(read, written, _COPY_BYTES)


def sync_files(directory: Path) -> None:
    """Make the files of a directory, and their names, durable."""
    for path in directory.iterdir():
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fsync(file)
        finally:
            os.close(file)
    fsync_directory(directory)


@contextmanager
def _explained(target: Path) -> Iterator[None]:
    try:
        yield
    except AllsourceError:
        raise
    except OSError as error:
        what = f"the checkpoint {target} could not be made"
        if means_full(error):
            raise DiskFull(
                f"{what}: its disk is full; no partial copy remains", path=str(target)
            ) from error
        if error.errno in (errno.EEXIST, errno.ENOTEMPTY):
            raise CheckpointExists(f"{target} exists already; choose another name") from error
        raise CheckpointFailed(
            f"{what}: {error.strerror or error}; choose a directory that this user can write to",
            path=str(target),
        ) from error


# -- the cut
#
# CUT: the file in a checkpoint that records the commit index of every partition at one instant.
#
# A cluster's checkpoints are taken one after another, so each holds more than the cut. A restore that ends
# every log at the cut gets a state that the cluster really had. The file is separate from FORMAT because
# `read_format` rejects unknown fields, whereas an unknown file is ignored.

CUT = "CUT"


class Cut(NamedTuple):
    """A consistent cut of a cluster."""

    name: str
    """The name that the checkpoint was given. The directory may have been renamed since."""
    indexes: tuple[int, ...]
    """The commit index of each partition."""


class _StoredCut(msgspec.Struct):
    name: str
    indexes: tuple[int, ...]
    crc32: int


def write_cut(checkpoint: Path, cut: Cut) -> None:
    """Store a cut in a finished checkpoint. Raises `DiskFull` or `StorageFault`."""
    with explained(checkpoint, "write to"):
        write_durably(checkpoint / CUT, msgspec.json.encode(_StoredCut(*cut, _checksum(cut))) + b"\n")


def read_cut(checkpoint: Path) -> Cut | None:
    """The cut of a checkpoint; None if the file is missing, incomplete or corrupt."""
    with explained(checkpoint, "read"):
        try:
            stored = msgspec.json.decode((checkpoint / CUT).read_bytes(), type=_StoredCut)
        except FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError:
            return None
    cut = Cut(stored.name, stored.indexes)
    return cut if stored.crc32 == _checksum(cut) else None


COMPLETE = "COMPLETE"


def write_complete_from(checkpoint: Path, indexes: Mapping[int, int]) -> None:
    """Store in a node's finished checkpoint, by partition, an index up to which the log has the deletion
    record of each gap that a peer has sent (rule 128). The checkpoint is usable without it."""
    with suppress(OSError):
        write_durably(checkpoint / COMPLETE, msgspec.json.encode(indexes) + b"\n")


def read_complete_from(checkpoint: Path) -> dict[int, int]:
    """What `write_complete_from` has stored. Empty if the file is missing or unreadable."""
    try:
        return msgspec.json.decode((checkpoint / COMPLETE).read_bytes(), type=dict[int, int])
    except OSError, ValueError:
        return {}


def _checksum(cut: Cut) -> int:
    return zlib.crc32(msgspec.json.encode(cut))
