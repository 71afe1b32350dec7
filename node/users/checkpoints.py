"""The file USERS, in which a node tells its checkpoints of later changes of the users (rule 63)."""

from contextlib import suppress
from pathlib import Path

from allsource.node.users.record import UsersRecord
from allsource.storage.files.atomic import NewFile, put
from allsource.storage.files.directory import CHECKPOINTS
from allsource.storage.files.durable import FILE_MODE
from allsource.storage.files.format import FORMAT

USERS = "USERS"


def tell_checkpoints(data_dir: Path, record: UsersRecord) -> None:
    """Write the record into each finished checkpoint."""
    for path in (data_dir / CHECKPOINTS).glob(f"[!.]*/{FORMAT}"):
        with suppress(OSError):  # it is being removed, or the disk is full
            put(NewFile(path.with_name(USERS), record.encode(), FILE_MODE))


def later_users(checkpoint: Path) -> UsersRecord:
    """What `tell_checkpoints` has written, or revision 0. Raises `Corrupt`."""
    path = checkpoint / USERS
    return UsersRecord.decode(path.read_bytes()) if path.exists() else UsersRecord()
