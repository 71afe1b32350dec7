"""`/v1/backup`: the routes with which `allsource backup` copies the logs.

Raw records contain every stream, and deleted events until they are scavenged. Copying them therefore needs
the role `admin` or a signature, also in a cluster without users. A request is never forwarded.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Protocol

import msgspec
from aiohttp import web

from allsource.node.admission.users import User
from allsource.node.http import shapes
from allsource.node.http.bodies import MSGPACK, read_body
from allsource.node.http.callers import administrator
from allsource.node.http.checkpoints import ReadCut
from allsource.node.http.operations import Operation, Parameter, Returns
from allsource.node.http.queries import PARTITION, Query, partition_in
from allsource.node.http.responses import answer, respond
from allsource.node.observe.audit import Audit
from allsource.node.observe.log_backoff import Throttle
from allsource.storage.model.errors import DiskFull, Unavailable
from allsource.storage.model.expected import VERSION_MAX

AUDIT_INTERVAL_S = 60.0
"""A caller's reads are audited once in this time, because a backup makes thousands."""
_BODY_BYTES_MAX = 1 << 10


class LogPage(msgspec.Struct):
    """Consecutive committed records of one partition's log."""

    records: list[bytes]
    """As stored (`model.entry`). The first and the last may be gaps that exceed the requested range."""
    previous_term: int
    """The term of the entry before the requested range."""
    lineage: list[tuple[int, int]]
    """See `history.pairs_of`."""
    rewritten_as_of: int
    """See `scavenge.rewritten_as_of`."""
    cleared_before: tuple[int, int]
    """A timestamp and an index. The records hold no data that was deleted before them."""
    keeps_errors: bool
    """Whether the stored errors of groups may still quote such data."""


class BackupDone(msgspec.Struct, forbid_unknown_fields=True):
    """A complete backup."""

    age_s: Annotated[float, msgspec.Meta(ge=0, le=1e9, description="The seconds since its cut.")]
    ends_wait: Annotated[bool, msgspec.Meta(description="False: deletions wait for another backup.")] = True


class WaitingDeletion(msgspec.Struct):
    """A deletion whose events stay on disk for the next backup."""

    stream: str
    operation: Annotated[str, msgspec.Meta(extra_json_schema={"enum": ["delete", "truncate"]})]
    partition: int
    number: Annotated[int, msgspec.Meta(description="Its number among the partition's deletions.")]
    deleted_at: Annotated[str, msgspec.Meta(description="In RFC 3339.")]
    until: Annotated[str, msgspec.Meta(description="When the wait ends without a backup, in RFC 3339.")]


class WaitingDeletions(msgspec.Struct):
    """The deletions in the responding node's replicas that wait for the next backup."""

    counts: Annotated[list[int], msgspec.Meta(description="Their number, by partition.")]
    deletions: Annotated[list[WaitingDeletion], msgspec.Meta(description="The newest 100, oldest first.")]
    is_complete: Annotated[bool, msgspec.Meta(description="False if there were too many to examine.")]


class BackupSource(Protocol):
    """What these routes need from the node; `node.backups` implements it."""

    async def commit_indexes(self, *, hold: bool) -> dict[str, Any]: ...

    async def page(self, partition: int, first: int, last: int) -> LogPage: ...

    async def completed(self, age_s: float, *, ends_wait: bool) -> None: ...

    async def waiting(self) -> WaitingDeletions: ...


_INDEX = {"type": "integer", "minimum": 1, "maximum": VERSION_MAX, "default": 1}


@dataclass
class BackupRoutes:
    """The handlers."""

    backups: BackupSource
    secrets: Sequence[str] = field(repr=False)
    partitions: int
    audit: Audit
    readers: Throttle = field(default_factory=lambda: Throttle(AUDIT_INTERVAL_S, time.monotonic))

    @Operation(
        "POST /v1/backup/cut",
        "readBackupCut",
        {200: Returns("Each index is confirmed by a quorum.", shapes.CommitIndexes)},
        body=ReadCut,
        example={"hold": False},
        is_signed=True,
        role="admin",
    )
    async def cut(self, request: web.Request) -> web.Response:
        """Read the commit indexes of the partitions that this node leads, for a backup.

        Like `POST /v1/cut`, on every storage backend.
        """
        body = await read_body(request, _BODY_BYTES_MAX)
        self._administrator(request, body.data)
        return respond(request, await self.backups.commit_indexes(hold=body.decoded(ReadCut).hold))

    @Operation(
        "GET /v1/backup/logs/{partition}",
        "readLogRecords",
        {200: Returns("The first records of the range, in the log's own format.", MSGPACK)},
        errors=(Unavailable,),
        parameters=(
            PARTITION,
            Parameter("from", "query", "The first log index.", _INDEX),
            Parameter("to", "query", "The last log index, which must be committed here.", _INDEX),
        ),
        is_signed=True,
        role="admin",
    )
    async def page(self, request: web.Request) -> web.Response:
        """Read committed log records of this node's replica of a partition."""
        query = Query(request)
        user = self._administrator(request)
        log_page = await self.backups.page(
            partition_in(request, self.partitions), query.number("from", 1), query.number("to", 1)
        )
        self._audit_read(user.name, request.remote or "")
        return answer(msgspec.msgpack.encode(log_page), MSGPACK)

    @Operation(
        "POST /v1/backup/done",
        "reportBackup",
        {200: Returns("The node has stored the time.", BackupDone)},
        errors=(DiskFull, Unavailable),
        body=BackupDone,
        example={"age_s": 12.5},
        is_signed=True,
        role="admin",
    )
    async def done(self, request: web.Request) -> web.Response:
        """Tell this node that a backup is complete. It tells its peers."""
        body = await read_body(request, _BODY_BYTES_MAX)
        user = self._administrator(request, body.data)
        done = body.decoded(BackupDone)
        await self.backups.completed(done.age_s, ends_wait=done.ends_wait)
        self.audit.acted(user.name, request.remote or "", "complete a backup", "done")
        return respond(request, {"age_s": done.age_s})

    @Operation(
        "GET /v1/backup/deletions",
        "listWaitingDeletions",
        {200: Returns("The deletions that a restore could still undo.", WaitingDeletions)},
        role="ops",
    )
    async def waiting(self, request: web.Request) -> web.Response:
        """List the deletions whose events this node keeps for the next backup."""
        return respond(request, msgspec.to_builtins(await self.backups.waiting()))

    def _administrator(self, request: web.Request, body: bytes = b"") -> User:
        return administrator(request, body, self.secrets, self.audit, "back up", "a backup request")

    def _audit_read(self, name: str, address: str) -> None:
        self.readers.prune()
        if self.readers.count((name, address)):
            self.audit.acted(name, address, "read logs for a backup", "done")
