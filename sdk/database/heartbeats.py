"""Coordinates a consumer group without a leader: every member computes the same assignment.

A row of `meta` holds a state of the nodes' coordinator, followed by a line for each later heartbeat. A
heartbeat is one statement, which adds its line with the server's time and returns the row. The member then
applies the lines to the state. Its next heartbeat also replaces those lines with the resulting state,
unless another member has done so. No heartbeat has to be repeated, however many members there are.

Simultaneous heartbeats of different groups share a statement. It skips the rows that are locked or missing,
so one group cannot delay another. If it fails, each heartbeat is sent alone.

Marks fence the members, so a lost row only moves partitions. The commit therefore waits for no disk.
"""

import asyncio
from collections import defaultdict
from functools import partial
from typing import Any

import msgspec

from allsource.cluster.consumer_groups.coordinator import (
    GroupCoordinator,
    MemberAssignment,
    SavedGroup,
    observed,
)
from allsource.cluster.protocol.requests import GroupHeartbeat, MemberShare
from allsource.database.queues import CallQueue, Tasks
from allsource.database.store import Store
from allsource.storage.model.stream_names.groups import PAUSED, stream_of_group

_GATHER_S = 0.002
"""How long a heartbeat waits for those of other groups."""
SHARED_S = 3.0
"""After this time without a response to their shared statement, heartbeats are sent singly."""

_NOW = f"""
    SELECT (date_part('epoch', clock_timestamp()) * 1000000)::bigint AS now_us,
           coalesce(bool_or(event_type = '{PAUSED}'), false) AS is_paused,
           coalesce(max(version), 0) AS version
    FROM (SELECT * FROM events WHERE stream_id = {{stream}} ORDER BY version DESC LIMIT 1) AS newest"""
_LINE = "convert_to(format(E'\\n[%s,%s,', now_us, is_paused::text), 'UTF8') || {beat} || ']'"
_COMPACTED = """CASE WHEN substr(log.value, 1, length({known})) = {known}
    THEN {state} || substr(log.value, length({known}) + 1) ELSE log.value END"""
_NO_SYNC = "set_config('synchronous_commit', 'off', true)"

_GROUP = f"WITH now AS ({_NOW.format(stream='$2')})"
_OBSERVE = f"{_GROUP} SELECT now.*, coalesce((SELECT value FROM meta WHERE name = $1), '') FROM now"
_BEAT = f"""{_GROUP}, stored AS (
        INSERT INTO meta AS log SELECT $1, {_LINE.format(beat="$3::bytea")} FROM now
        ON CONFLICT (name) DO UPDATE
        SET value = {_COMPACTED.format(known="$4::bytea", state="$5::bytea")} || excluded.value
        RETURNING value, {_NO_SYNC})
    SELECT is_paused, version, value FROM now, stored
"""
_BEATS = f"""
    WITH locked AS MATERIALIZED (
        SELECT w.*, now.*
        FROM unnest($1::text[], $2::text[], $3::bytea[], $4::bytea[], $5::bytea[])
                 AS w (name, stream, beat, known, state),
             LATERAL (SELECT FROM meta WHERE name = w.name FOR NO KEY UPDATE SKIP LOCKED) AS free,
             LATERAL ({_NOW.format(stream="w.stream")}) AS now)
    UPDATE meta AS log
    SET value = {_COMPACTED.format(known="known", state="state")} || {_LINE.format(beat="beat")}
    FROM locked WHERE log.name = locked.name AND log.name = ANY ($1)
    RETURNING log.name, is_paused, version, value, {_NO_SYNC}
"""


class _Beat(msgspec.Struct, omit_defaults=True):
    member: str
    holds: tuple[int, ...] = ()
    leaves: bool = False
    ordered: bool = False


_decode_line = msgspec.json.Decoder(tuple[int, bool, _Beat]).decode
_decode_state = msgspec.json.Decoder(SavedGroup).decode


def replayed(log: bytes, partitions: int) -> tuple[GroupCoordinator, MemberAssignment]:
    """The coordinator after all heartbeats in a row, and its response to the last one."""
    state, *lines = log.split(b"\n")
    group, response = GroupCoordinator(partitions, 0, is_new=True), MemberAssignment((), ())
    if state:
        group.restore(_decode_state(state))
    for now_us, is_paused, beat in map(_decode_line, lines):
        response = group.beat(
            beat.member,
            beat.holds,
            now_us,
            leaves=beat.leaves,
            is_paused=is_paused,
            is_ordered=beat.ordered,
        )
    return group, response


def _keys(group: str) -> tuple[str, str]:
    return f"heartbeats/{group}", stream_of_group(group)


class Heartbeats:
    """One client's access to the rows of its groups."""

    def __init__(self, store: Store, tasks: Tasks) -> None:
        self._store, self._tasks = store, tasks
        self._queues: dict[str, CallQueue] = defaultdict(partial(CallQueue, tasks, 1))
        self._compactions: dict[str, tuple[bytes, bytes]] = {}
        """By group, the row as the last heartbeat left it, and the state that is equivalent to it."""
        self._gathered: list[tuple[Any, ...]] = []
        self._next: asyncio.Task[dict[str, Any]] | None = None

    async def beat(self, request: GroupHeartbeat) -> MemberShare:
        """The response to a member, or to an observer."""
        respond = self._send if request.member else self._observe
        return await self._queues[request.group].run(partial(respond, request))

    async def _send(self, request: GroupHeartbeat) -> MemberShare:
        line = msgspec.json.encode(_Beat(request.member, request.holds, request.leaves, request.ordered))
        arguments = *_keys(request.group), line, *self._compactions.get(request.group, (b"", b""))
        row = await self._share(arguments) if len(self._compactions) > 1 else None
        if row is None:
            (row,) = await self._store.fetch(_BEAT, *arguments)
        group, response = replayed(row["value"], self._store.partition_count)
        self._compactions[request.group] = row["value"], msgspec.json.encode(group.saved())
        return MemberShare(
            request.group, row["is_paused"], row["version"], response.partitions, response.holders
        )

    async def _share(self, arguments: tuple[Any, ...]) -> Any:
        """The group's row from a shared statement, or None if the heartbeat needs its own."""
        self._gathered.append(arguments)
        shared = self._next = self._next or self._tasks.start(self._send_gathered())
        await asyncio.wait([shared], timeout=SHARED_S)
        if shared is self._next:  # the process was suspended
            self._gathered.remove(arguments)
        return shared.result().get(arguments[0]) if shared.done() and not shared.exception() else None

    async def _send_gathered(self) -> dict[str, Any]:
        await asyncio.sleep(_GATHER_S)
        beats, self._gathered, self._next = self._gathered, [], None
        rows = await self._store.fetch(_BEATS, *zip(*beats, strict=True)) if len(beats) > 1 else []
        return {row["name"]: row for row in rows}

    async def _observe(self, request: GroupHeartbeat) -> MemberShare:
        ((now_us, is_paused, version, log),) = await self._store.fetch(_OBSERVE, *_keys(request.group))
        group, _ = replayed(log, self._store.partition_count)
        return observed(request.group, group, version, now_us, is_paused=is_paused)
