"""Moves a standalone store to a cluster. The source records the stage, so an interrupted move can be
repeated.

1. `checking`: recording the move installs a *guard* that makes the store read-only. The preconditions are
   then checked again, and can no longer change.
2. `copying`: the marks, the paused groups and the events are copied. The cluster does nothing by itself
   yet.
3. `starting`: the end position of each copied partition is recorded. The timers are copied next, and may
   fire. The groups then start at the recorded ends, so they get the fired events, and find the timers that
   their handlers cancel. Retention comes last.
"""

import asyncio
import secrets
import time
from dataclasses import dataclass
from functools import partial
from io import BufferedReader

import click
from msgspec.structs import replace

from allsource.cli.options import NOTHING_CHANGED
from allsource.cli.output import note, say
from allsource.cli.standalone import Standalone, open_standalone
from allsource.cli.targets import Target
from allsource.cli.transfer.destination import CALL_S, Destination
from allsource.cli.transfer.importer.checking import CLOCK_TOLERANCE_US, newest_of
from allsource.cli.transfer.move.copying import copy_events, copy_timers, exported
from allsource.cli.transfer.move.groups import MovedGroup
from allsource.cli.transfer.move.import_marks import import_marks
from allsource.cli.transfer.move.preview import preview_copy
from allsource.cli.transfer.move.source import Obstacle, Source
from allsource.cli.transfer.quotas import quotas_in
from allsource.client import Client
from allsource.client.client import limits_of
from allsource.common.subscriptions.subscription import first_of
from allsource.storage.embedded.move_record import Move
from allsource.storage.model.appends.append import MARKS_MAX, policy_request
from allsource.storage.model.events import new_event_id
from allsource.storage.model.partition import KEPT_IDS_MARK
from allsource.storage.model.printable import pluralize
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.times import as_datetime, rfc3339

_UNFINISHED = (
    "allsource: the move is unfinished, and the old store is read-only. Run the same command again, or add"
    " --abandon to continue on the old store"
)
_DRY_RUN_AHEAD_US = 10_000_000
"""How far in the future an event may be dated in a dry run. That time passes before the real move."""


async def move_store(url: str, target: Target, marks: str | None, *, dry_run: bool = False) -> None:
    """Begin or continue a move. `marks` is the value of `--marks`."""
    source = Target((url,), "", timeout_s=max(target.timeout_s, CALL_S))
    async with source.connect() as database, open_standalone(url) as store:
        async with target.connect() as client:
            view = await client.cluster()
            name = (
                view.get("database") or f"cluster {view['cluster_id']!r} at {', '.join(target.addresses)}"
            )
            http = ", ".join(node["http_address"] for node in view["nodes"])
            cluster = Destination(client, len(view["partitions"]))
            # The founding id tells this cluster from another one with the same name.
            new = Move(
                secrets.token_hex(8), view["founding_id"], name + f" (HTTP: {http})" * bool(http), marks
            )
            moving = _Moving(store, database, target, cluster)
            if dry_run:
                await moving.preview(new, source)
                return
            await moving.run(new)
        say(f"the store has moved to {name}. Start the application with that address")


async def abandon_move(url: str, *, force: bool) -> None:
    """Remove the guard of an unfinished move."""
    async with open_standalone(url) as store:
        move = await store.move()
        if move is None:
            say(f"{store.description} has no move to abandon")
            return
        if move.stage == "done":
            raise click.ClickException(f"the store has moved to {move.cluster}, and cannot move back")
        if move.stage == "starting" and not force:
            raise click.ClickException(
                f"timers may have fired and groups may have run on {move.cluster}, and the old store would"
                " repeat that. Finish the move, or remove that cluster and pass --force"
            )
        await _record(store, move, None)
        say(f"the old store accepts writes again. Remove {move.cluster}, which may have a partial copy")


async def _record(store: Standalone, old: Move | None, new: Move | None) -> None:
    """Replace the source's record of the move, if it is still `old`. None means no move, and so no
    guard."""
    if not await store.replace_move(old, new):
        raise click.ClickException("another `allsource move` has changed this store's move meanwhile")


@dataclass(frozen=True, slots=True)
class _Moving:
    """One run of the command. `store` is the source, and `database` is its client. `target` and
    `cluster` are the destination's address and client."""

    store: Standalone
    database: Client
    target: Target
    cluster: Destination

    async def run(self, new: Move) -> None:
        """Begin the move `new`, or continue the recorded one."""
        move = await self.store.move()
        if move is None:
            await self._check(new)  # before the guard, which would break a running application
            await _record(self.store, None, new)
            move = new
        if move.founding_id != new.founding_id:
            status = "is complete" if move.stage == "done" else "has begun: finish it, or pass --abandon"
            raise click.ClickException(
                f"this is another {self.target.kind}. The move to {move.cluster} {status}"
            )
        # A repeated command may omit `--marks`, but not change it.
        if new.marks not in (None, move.marks) and move.marks:
            raise click.ClickException(f"the move has begun with --marks {move.marks}")
        if move.stage == "checking":
            try:
                await self._check(move)
            except BaseException:
                await _record(self.store, move, None)
                raise
        if move.stage != "done":
            try:
                await self._finish(move)
            except BaseException:
                note(_UNFINISHED)
                raise

    async def preview(self, new: Move, source: Target) -> None:
        """Print the estimate and the obstacles of a dry run."""
        if move := await self.store.move():
            status = "is complete" if move.stage == "done" else "has begun: finish it, or pass --abandon"
            raise click.ClickException(f"the move to {move.cluster} {status}")
        obstacles = await self._obstacles(new, _DRY_RUN_AHEAD_US)
        limits = await limits_of(self.cluster.client)
        copy = await preview_copy(source, self.store, limits.event_bytes_max)
        say(copy.estimate)
        for each in obstacles:
            if each.is_transient:
                say(f"before the move: {each.text}")
        if lasting := [each.text for each in obstacles if not each.is_transient] + copy.obstacles:
            raise click.ClickException("\n- ".join(["the move would fail, because", *lasting]))
        say(NOTHING_CHANGED)

    async def _check(self, move: Move) -> None:
        if texts := [each.text for each in await self._obstacles(move, CLOCK_TOLERANCE_US)]:
            raise click.ClickException("\n- ".join(["nothing was moved, because", *texts]))

    async def _obstacles(self, move: Move, ahead_max_us: int) -> list[Obstacle]:
        """All reasons against the move. Events may be dated up to `ahead_max_us` in the future."""
        source, client = await Source.read(self.database, self.store), self.cluster.client
        obstacles = []
        newest_us = max((await newest_of(Destination(self.database, self.store.partition_count))).times_us)
        if newest_us > time.time_ns() // 1000 + ahead_max_us:
            obstacles.append(
                f"an event is dated {rfc3339(newest_us)}, and a cluster accepts no time in the future:"
                " wait until then, or correct the clock of this machine"
            )
        if await self.database.is_retention_suspended():
            obstacles.append("a restore has suspended retention: run `allsource retention resume` first")
        await client.retention()  # raises `AccessDenied` for an application's user
        streams = await client.list_streams(limit=1, complete=True)  # likewise for a restricted reader
        if not (await newest_of(self.cluster)).is_unused or [_ async for _ in client.scan_timers()]:
            found = f"the stream {streams[0].stream!r}" if streams else "groups, timers or deleted events"
            empty = "stop all its nodes, delete their data directories, and start them again"
            obstacles.append(
                f"{move.cluster} is not empty: it has {found}. If nobody needs its data,"
                f" {'drop its schema' if self.target.database else empty}"
            )
        for quota in quotas_in(await client.cluster()):
            size = await self.store.size_of(quota.namespace.stream_prefixes)
            obstacles += filter(None, [quota.shortage(size)])
        return [*source.obstacles(self.cluster.partitions, move.marks), *map(Obstacle, obstacles)]

    async def _finish(self, move: Move) -> None:
        """Run what remains of the stages `copying` and `starting`."""
        store, leases_end = self.store, time.monotonic() + self.store.lease_s
        note("allsource: the old store is read-only now. A million events take minutes to copy")
        if move.stage == "checking":
            previous, move = move, replace(move, stage="copying")
            await _record(store, previous, move)
        source = await Source.read(self.database, store)
        groups = [MovedGroup(state, source, self.database, self.cluster) for state in source.groups]
        async with exported(self.database) as file:
            if move.stage == "copying":
                await self._copy_marks(source, move.marks)
                ends = await self._copy(file, groups)
                previous, move = move, replace(move, stage="starting", ends=ends)
                await _record(store, previous, move)
            await copy_timers(file, self.cluster.client)
        for group in groups:
            await group.start(move.ends)
        say(f"{pluralize(len(groups), 'group')} moved")
        await self._copy_policies()
        await asyncio.sleep(leases_end - time.monotonic())  # from then on, every read looks for a move
        await _record(store, move, replace(move, stage="done"))

    async def _copy_marks(self, source: Source, choice: str | None) -> None:
        unchanged = source.marks_to_copy(self.cluster.partitions, choice)
        for_imports = await import_marks(self.store, self.cluster.partitions)
        for partition, marks in (*enumerate(unchanged), *enumerate(for_imports)):
            marks.sort()  # a repeat must send the same appends
            for at in range(0, len(marks), MARKS_MAX):
                # `keep_times`: the partition must still accept the old times of the events.
                await self.cluster.move_marks(partition, tuple(marks[at : at + MARKS_MAX]))
        if names := source.marks_in_question(self.cluster.partitions):
            say(f"{pluralize(len(names), 'mark')} {'copied' if choice == 'copy' else 'dropped'}")

    async def _copy(self, file: BufferedReader, groups: list[MovedGroup]) -> tuple[int, ...]:
        """Create the paused groups, copy the events, and return the last copied position of each partition.
        Those positions are found by time, because an application that started too early may have appended
        newer events."""
        cluster = self.cluster
        oldest_us, newest_us = await self.store.times_us()
        for group in groups:
            await group.create_paused(oldest_us)
        has_same_partitions = cluster.partitions == self.store.partition_count
        # This mark counts the appends whose ids stay known after a deletion (rule 137).
        keeps_ids = any(mark.position for _, mark in await self.store.marks([KEPT_IDS_MARK]))
        await copy_events(file, self.target, has_same_partitions=has_same_partitions, keeps_ids=keeps_ids)
        if not newest_us:
            return (0,) * cluster.partitions
        # Finds the position of a partition's first event after that time, or else its next free position.
        first_after = partial(first_of, cluster.client._feed, start=as_datetime(newest_us + 1))
        partitions = [EventSource("partition", partition) for partition in range(cluster.partitions)]
        return tuple([await cluster.retrying(first_after, each) - 1 for each in partitions])

    async def _copy_policies(self) -> None:
        client, policies = self.cluster.client, await self.database.retention()
        if policies and not (await client._policies(CALL_S)).version:  # the cluster never had any
            # `set_retention` would refuse a stored prefix with `*`.
            request = policy_request(tuple(policies), new_event_id(), 0)
            await self.cluster.retrying(client._append_reserved, request, None)
        if await client.retention() != policies:
            note("allsource: the cluster keeps the retention policies that were set there during the move")
        elif policies:
            say(f"{pluralize(len(policies), 'retention policy', 'retention policies')} moved")
