"""The operations with which `allsource backup` copies the logs."""

from __future__ import annotations

from allsource.node.http import shapes
from allsource.node.http.backups import BackupDone
from allsource.node.http.bodies import MSGPACK
from allsource.node.http.checkpoints import ReadCut
from allsource.node.http.guards import NotSigned
from allsource.node.http.openapi.operation import WITH_BODY, Answer, Operation, Parameter
from allsource.node.http.openapi.parameters import NO_TIMEOUT, PARTITION
from allsource.storage.model.errors import DiskFull, Unavailable
from allsource.storage.model.expected import VERSION_MAX

_INDEX = {"type": "integer", "minimum": 1, "maximum": VERSION_MAX, "default": 1}

BACKUPS = {
    "POST /v1/backup/cut": Operation(
        "readBackupCut",
        "Read the commit indexes of the partitions that this node leads, for a backup",
        {200: Answer("Each index is confirmed by a quorum.", shapes.CommitIndexes)},
        (*WITH_BODY, NotSigned),
        (NO_TIMEOUT,),
        ReadCut,
        {"hold": False},
        about="Like `POST /v1/cut`, on every storage backend.",
        is_signed=True,
    ),
    "GET /v1/backup/logs/{partition}": Operation(
        "readLogRecords",
        "Read committed log records of this node's replica of a partition",
        {200: Answer("The first records of the range, in the log's own format.", MSGPACK)},
        (NotSigned, Unavailable),
        (
            PARTITION,
            Parameter("from", "query", "The first log index.", _INDEX),
            Parameter("to", "query", "The last log index, which must be committed here.", _INDEX),
            NO_TIMEOUT,
        ),
        is_signed=True,
    ),
    "POST /v1/backup/done": Operation(
        "reportBackup",
        "Tell this node that a backup is complete, for the metric of its age",
        {200: Answer("The node has stored the time.", BackupDone)},
        (*WITH_BODY, NotSigned, DiskFull),
        (NO_TIMEOUT,),
        BackupDone,
        {"age_s": 12.5},
        is_signed=True,
    ),
}
