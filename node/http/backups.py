"""`/v1/backup`: the routes with which `allsource backup` copies the logs.

Raw records contain every stream, and deleted events until they are scavenged. These routes therefore need
the role `admin` or a signature, also in a cluster without users. A request is never forwarded.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Annotated, Any, Protocol

import msgspec
from aiohttp import web

from allsource.node.admission.users import WITH_CLUSTER_SECRET, User
from allsource.node.http.bodies import MSGPACK, read_body
from allsource.node.http.callers import caller_of
from allsource.node.http.checkpoints import ReadCut
from allsource.node.http.guards import NotSigned, check_signed
from allsource.node.http.queries import Query, partition_in
from allsource.node.http.responses import answer, respond
from allsource.node.observe.audit import Audit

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
    cleared_before: tuple[int, int] = (0, 0)
    """A timestamp and an index. The records hold no data that was deleted before them."""


class BackupDone(msgspec.Struct, forbid_unknown_fields=True):
    """A complete backup."""

    age_s: Annotated[float, msgspec.Meta(ge=0, le=1e9, description="The seconds since its cut.")]


class Backups(Protocol):
    """What these routes need from the node; `node.backups` implements it."""

    async def commit_indexes(self, *, hold: bool) -> dict[str, Any]: ...

    def page(self, partition: int, first: int, last: int) -> LogPage: ...

    def completed(self, age_s: float) -> None: ...


def backup_routes(
    backups: Backups, secrets: Sequence[str], partitions: int, audit: Audit
) -> list[web.RouteDef]:
    """The routes."""
    readers: dict[tuple[str, str], float] = {}

    def administrator(request: web.Request, body: bytes = b"") -> User:
        caller = caller_of(request)
        caller.check_again()
        if caller.user.has("admin"):
            return caller.user
        try:
            check_signed(
                request.headers, secrets, request.method, request.raw_path, body, "a backup request"
            )
        except NotSigned as error:
            audit.on_rejected(caller.user.name, request.remote or "", "back up", error.code)
            raise
        return WITH_CLUSTER_SECRET

    def audit_read(name: str, address: str) -> None:
        now = time.monotonic()
        for reader in [reader for reader, at in readers.items() if now - at >= AUDIT_INTERVAL_S]:
            del readers[reader]
        if (name, address) not in readers:
            readers[name, address] = now
            audit.acted(name, address, "read logs for a backup", "done")

    async def cut(request: web.Request) -> web.Response:
        Query(request)
        body = await read_body(request, _BODY_BYTES_MAX)
        administrator(request, body.data)
        return respond(request, await backups.commit_indexes(hold=body.decoded(ReadCut).hold))

    async def page(request: web.Request) -> web.Response:
        query = Query(request, "from", "to")
        user = administrator(request)
        found = backups.page(
            partition_in(request, partitions), query.number("from", 1), query.number("to", 1)
        )
        audit_read(user.name, request.remote or "")
        return answer(msgspec.msgpack.encode(found), MSGPACK)

    async def done(request: web.Request) -> web.Response:
        Query(request)
        body = await read_body(request, _BODY_BYTES_MAX)
        user = administrator(request, body.data)
        age_s = body.decoded(BackupDone).age_s
        backups.completed(age_s)
        audit.acted(user.name, request.remote or "", "complete a backup", "done")
        return respond(request, {"age_s": age_s})

    return [
        web.post("/v1/backup/cut", cut),
        web.get("/v1/backup/logs/{partition}", page),
        web.post("/v1/backup/done", done),
    ]
