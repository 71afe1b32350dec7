"""Coordinates a consumer group without a leader: every member computes the same assignment.

A row of `meta` holds a state of the nodes' coordinator, followed by a line for each later heartbeat. A
heartbeat is one statement, which adds its line with the server's time and returns the row. The member then
applies the lines to the state. Its next heartbeat also replaces those lines with the resulting state,
unless another member has done so. No heartbeat has to be repeated, however many members there are.

Marks fence the members, so a lost row only moves partitions. The commit therefore waits for no disk.
"""

from __future__ import annotations

from functools import partial

import msgspec

from allsource.cluster.consumer_groups.coordinator import GroupCoordinator, MemberAssignment, SavedGroup
from allsource.cluster.protocol.requests import GroupHeartbeat, MemberShare
from allsource.database.queues import CallQueue, Tasks
from allsource.database.store import Store
from allsource.storage.model.stream_names.groups import PAUSED, stream_of_group

_GROUP = f"""
    WITH now AS (
        SELECT (date_part('epoch', clock_timestamp()) * 1000000)::bigint AS now_us,
               coalesce(bool_or(event_type = '{PAUSED}'), false) AS is_paused, coalesce(max(version), 0)
        FROM (SELECT * FROM events WHERE stream_id = $2 ORDER BY version DESC LIMIT 1) AS newest)"""
_OBSERVE = f"{_GROUP} SELECT now.*, coalesce((SELECT value FROM meta WHERE name = $1), '') FROM now"
_BEAT = f"""{_GROUP}, log AS (
        INSERT INTO meta AS old
        SELECT $1, convert_to(format(E'\\n[%s,%s,', now_us, is_paused::text), 'UTF8') || $3::bytea || ']'
        FROM now
        ON CONFLICT (name) DO UPDATE SET value = CASE
            WHEN substr(old.value, 1, length($4::bytea)) = $4
                THEN $5::bytea || substr(old.value, length($4) + 1)
            ELSE old.value END || excluded.value
        RETURNING value, set_config('synchronous_commit', 'off', true))
    SELECT now.*, value FROM now, log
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


class GroupLog:
    """One client's access to the row of a group."""

    def __init__(self, store: Store, tasks: Tasks, group: str) -> None:
        self._store = store
        self._queue = CallQueue(tasks, 1)
        self._keys = f"heartbeats/{group}", stream_of_group(group)
        self._compaction = b"", b""
        """The row as the last heartbeat left it, and the state that is equivalent to it."""

    async def beat(self, request: GroupHeartbeat) -> MemberShare:
        """The response to a member, or to an observer."""
        return await self._queue.run(partial(self._send if request.member else self._observe, request))

    async def _send(self, request: GroupHeartbeat) -> MemberShare:
        line = msgspec.json.encode(_Beat(request.member, request.holds, request.leaves, request.ordered))
        ((_, is_paused, version, log),) = await self._store.fetch(
            _BEAT, *self._keys, line, *self._compaction
        )
        group, response = replayed(log, self._store.partition_count)
        self._compaction = log, msgspec.json.encode(group.saved())
        return MemberShare(request.group, is_paused, version, *response)

    async def _observe(self, request: GroupHeartbeat) -> MemberShare:
        ((now_us, is_paused, version, log),) = await self._store.fetch(_OBSERVE, *self._keys)
        group, _ = replayed(log, self._store.partition_count)
        return MemberShare(request.group, is_paused, version, *group.observe(now_us))
