"""The background task that removes deleted data from this node's replicas and files.

It works in rounds. A round runs `model.cleanup.scavenge` over each hosted partition, up to its stored
commit index (rule 43), in short slices on the event loop. Then storage purges its files in a thread, as far
as that pays. A *complete* purge, which leaves the data in no file, runs at most once in
`scavenge.purge_interval`, and for every request of an operator. On a disk with little space, a round also
stops for a purge whenever storage needs one.

A request first asks each partition's leader for its newest deletion record. It is finished when every local
replica has cleared that record and the files are purged, or when it can name what prevents that. If
the node restarts first, the background rounds continue the work, and end it with a complete purge.
A request also waits for the copies that read a checkpoint from before its purge (`copying.sender`).

Background rounds leave a user's deletions for the next backup (`model.cleanup.backup_wait`). A request
for a namespace's user leaves those outside its scope, and confirms only that scope (rule 150).

A checkpoint stores what had been purged when it was taken (`Purged`). It may hold deleted data if any
partition has a newer deletion record, including a partition that has since moved to another node.

Nothing runs in a store that has never deleted, until an operator asks.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from msgspec.structs import replace
from structlog.typing import FilteringBoundLogger

from allsource.cluster.protocol.requests import ReadStream, StreamPage
from allsource.config.schema import ScavengeSettings
from allsource.node.replica.driver import Driver
from allsource.node.replica.last_backup import LastBackup
from allsource.node.requests.background import Background
from allsource.node.requests.internal import NodeEngine, SubmitSystem, call
from allsource.storage.interface import INDEX_MAX, Storage, needs_purge
from allsource.storage.model.appends.priority import Priority
from allsource.storage.model.cleanup.scavenge import (
    Scavenge,
    ScavengeStore,
    cleared_of,
    progress_of,
    rewritten_as_of,
)
from allsource.storage.model.deletion.erasure_receipt import ErasedTimers, summarized
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.errors import AllsourceError, Corrupt, NotFound, Overloaded
from allsource.storage.model.partition import deletions_stream
from allsource.storage.upkeep.erased_timers import erased_timers

if TYPE_CHECKING:  # it needs rocksdict
    from allsource.node.copying.sender import Sender

ROUND_S = 2.0
AFTER_FAILURE_S = 30.0
SLICE_US, SLICE_US_MAX = 2_000, 20_000
"""How long scavenging holds the event loop at a time. Slices grow if a busy loop prolongs the pauses."""
RAISED_PERCENT = 50
"""The share of the loop while nothing has been committed for `_IDLE_US`, and the most for catching up."""
LAGGING_US = 2_000_000
"""After a round that took longer, the share follows the rate at which work arrives."""
MOVES_KEPT_S = 600
"""How long superseded moves of marks stay. A restore without a cut returns consumer groups to them."""
STALL_S = 20.0
"""A request is given up after it has made no progress for this long."""
_IDLE_US = 1_000_000
_POLL_S = 0.1
_PAUSE_US_MAX = 2_000_000
_PRUNED_PER_ROUND = 20_000
"""Entries in each partition, so that the first pruning of a long log does not delay deletions."""
_PURGE_PAUSE_FACTOR = 4
"""After a background purge, the next one waits this many times as long as it took."""
_KEY, _ABSENT_KEY = "scavenger", "scavenger-absent"
_PURGE_DUE_KEY, _COVERAGE_KEY = "scavenger-purge-due", "scavenger-coverage"
_WITHIN_KEY = "scavenger-coverage-within"
RETENTION_UNAPPLIED = "the retention policies were not applied"
"""The preparation that a request with a scope omits, because it is mostly the work of others."""

LIMIT_US = 600_000_000
REQUESTED_LIMIT_US = 10_000_000
"""How long a limit delays a scavenge that an operator is waiting for."""
_MERGED_US = 5_000_000
"""Limits that begin within this time share one record."""


class _DurableState(NamedTuple):
    """What survives a restart, besides each partition's progress. It exists once scavenging has started."""

    purged_s: int = 0
    """When the last complete purge began."""
    cleared: tuple[tuple[int, int, int], ...] = ()
    """What that purge covered: the partition, the replica's number and its last cleared record."""
    clean_since_s: int = 0
    """When it ended. Nothing uses this, but the stored array has it."""


class _Absent(NamedTuple):
    """The partitions of which this node had no replica when the last complete purge began."""

    map_version: int = -1
    """Under a newer cluster map, the node may have received and dropped a replica since."""
    partitions: tuple[int, ...] = ()


class Coverage(NamedTuple):
    """What a requested scavenge has confirmed (rule 143). Of two, the greater one is the newer."""

    copy_offset: int = 0
    """That of the cluster map. A forced recovery raises it, and may lose deletion records."""
    map_version: int = 0
    """Under a newer map, the node may have received a replica that holds deleted data."""
    deletions: int = 0
    """The files are clear for each receipt that covers at most this many deletion records."""


class Purged(msgspec.Struct, frozen=True):
    """What the files of a store, or of a copy of it, are known not to hold. The default is nothing."""

    replica_id: str = ""
    """The id of the data directory. Another one may have other deletion records with the same versions."""
    cleared: tuple[tuple[int, int, int], ...] = ()
    """The partition, the replica's number, and the last deletion record whose data is gone."""
    absent: frozenset[int] = frozenset()
    """The partitions of which the files hold no data."""
    coverage: Coverage = Coverage()
    within: dict[str, Coverage] = {}
    """By the key of a scope, what is confirmed for its streams alone."""


class _Requests(msgspec.Struct):
    """The requests for one scope, or for the whole store."""

    scope: ErasureScope | None = None
    newest: int = 0
    """Its id."""
    covering: Coverage = Coverage()
    """What it confirms, if it ends without a problem."""
    unapplied: Sequence[str] = ()
    """Why it could not make its own deletions."""
    problems: Sequence[str] = ()
    """Why the newest finished request is incomplete."""
    erased_timers: ErasedTimers = ErasedTimers()
    """Those that have kept that request from confirming the erasures (rule 146)."""


def share_to_keep_up(least: int, worked_us: int, took_us: int, arrived_in_us: int) -> int:
    """The percentage of the loop for the next round. The last one took `took_us`, of which it worked for
    `worked_us`, on what had accumulated in `arrived_in_us`. With too small a share, each round would be
    longer than the one before, and the disk would fill up."""
    if took_us < LAGGING_US:
        return least
    return max(least, min(RAISED_PERCENT, 150 * worked_us // max(1, arrived_in_us)))


class _Limit(NamedTuple):
    began_us: int
    renewed_us: int
    commits: Mapping[int, int]


class CutGuard:
    """Keeps scavenging behind every consistent cut whose checkpoint is still to be taken (rule 119).

    A restore truncates each log at the cut (`node.cut`). If an earlier entry had been rewritten because of
    a record after the cut, the restored log would lack events, or a mark's move, that nothing in it
    removes.

    A node hears of a cut before the cut's instant, so its own commit indexes at that time are safe limits.
    It cannot know whether a checkpoint follows, so the limits expire. A checkpoint that comes too late is
    refused.
    """

    def __init__(
        self, store: ScavengeStore, commits: Callable[[], Mapping[int, int]], steady_us: Callable[[], int]
    ) -> None:
        """`commits` returns the commit index of each partition."""
        self._store = store
        self._commits = commits
        self._steady_us = steady_us
        self._limits: deque[_Limit] = deque(maxlen=LIMIT_US // _MERGED_US + 2)
        self.is_held = False
        """Whether a checkpoint is being made, so that nothing may be rewritten."""

    def expect_cut(self) -> None:
        """Limit scavenging to what is committed now."""
        now = self._steady_us()
        if self._limits and now - self._limits[-1].began_us < _MERGED_US:
            self._limits[-1] = self._limits[-1]._replace(renewed_us=now)
        else:
            self._limits.append(_Limit(now, now, self._commits()))

    def limit(self, partition: int, *, is_requested: bool) -> int:
        """The highest index on which a rewrite may rest now."""
        since = self._steady_us() - (REQUESTED_LIMIT_US if is_requested else LIMIT_US)
        return min(
            (limit.commits[partition] for limit in self._limits if limit.renewed_us > since),
            default=INDEX_MAX,
        )

    @contextmanager
    def checkpointing(self, cut: Sequence[int]) -> Iterator[None]:
        """Stop rewrites while a checkpoint with this cut is made, and lift the limits afterwards. Raises
        `Overloaded` if a rewrite already rests on a record after the cut."""
        try:
            commits = self._commits()  # an index beyond them is left from a replica that was dropped
            if any(cut[p] < rewritten_as_of(self._store, p) <= commit for p, commit in commits.items()):
                raise Overloaded(
                    "this node has scavenged its log beyond the cut; nothing was created, take the"
                    " checkpoint again"
                )
            self.is_held = True
            yield
        finally:
            self.is_held = False
            self._limits.clear()


class Scavenger:
    """Scavenges one node's store."""

    def __init__(  # noqa: PLR0913
        self,
        storage: Storage,
        driver: Driver,
        kept: Mapping[int, int],
        settings: ScavengeSettings,
        *,
        background: Background,
        submit: SubmitSystem,
        preparations: Mapping[str, Callable[[], Awaitable[object]]],
        counted: Callable[[int, int, Scavenge], Iterator[None]],
        last_backup: LastBackup,
        sender: Sender | None,
        map_version: Callable[[], int],
        steady_us: Callable[[], int],
        wall_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        """`kept` has the number of each replica on disk, in service or not. `preparations` are the
        deletions that a request makes first, each under the problem to report if it fails. `counted`
        returns the steps of a partition's run up to an index, with those of its count (rule 147)."""
        self._storage = storage
        self._replica = driver.replica
        self._kept = kept
        self._settings = settings
        self.background = background
        self._submit = submit
        self._quarantine = driver.quarantine
        self._preparations = preparations
        self._counted = counted
        self.last_backup = last_backup
        self._sender = sender
        self._examined: dict[int, tuple[int, int]] = {}
        """By partition, a replica's number and its `Scavenge.examined`. A later replica starts again."""
        self._map_version = map_version
        self._loop = asyncio.get_running_loop()
        self._steady_us = steady_us
        self._wall_us = wall_us
        self._log = log
        self._partitions = range(storage.partition_count)  # nothing is deleted from the control partition
        self.cuts = CutGuard(storage, self._commits, steady_us)
        stored = storage.get_meta(_KEY)
        self._stored = None if stored is None else msgspec.msgpack.decode(stored, type=_DurableState)
        absent = storage.get_meta(_ABSENT_KEY)
        self._absent = _Absent() if absent is None else msgspec.msgpack.decode(absent, type=_Absent)
        self._is_resuming = bool(storage.get_meta(_PURGE_DUE_KEY))
        """Whether an earlier process has left a request without its complete purge."""
        confirmed = storage.get_meta(_COVERAGE_KEY)
        self._coverage = msgspec.msgpack.decode(confirmed, type=Coverage) if confirmed else Coverage()
        within = storage.get_meta(_WITHIN_KEY)
        self._within = msgspec.msgpack.decode(within, type=dict[str, Coverage]) if within else {}
        self._requests: dict[str, _Requests] = {}
        """By the key of their scope, which is empty for the whole store."""
        self.before_round: list[Callable[[], Awaitable[None]]] = []
        """Observers, which get a turn every few seconds once the store has deletions."""
        self._saving = asyncio.Lock()
        self._newest: dict[int, int | str] = {}
        """By partition, the result of `_newest_record` for the newest request."""
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_stopped = False
        self._requested = self._finished = 0
        """The ids of the newest request and of the newest finished one: their times in microseconds."""
        self._state = "idle"
        self._pending: dict[int, int] = {}
        """By partition, the deletion records whose data is still in the log."""
        self._rewritten_entries = self._removed_bytes = self._failures = 0
        self._purged_entries = -1
        """The value of `_rewritten_entries` at the last purge. An earlier process may have left work."""
        self._purge_at_us = 0
        self._percent, self._slice_us = settings.loop_percent, SLICE_US
        self._round_began_us, self._worked_us = steady_us(), 0
        self._commit_sum = self._committed_at_us = self._slice_began_us = 0

    def start(self) -> None:
        """Start, or resume from the stored progress."""
        self._timer = self._loop.call_later(ROUND_S, self._wake)

    def stop(self) -> None:
        """Stop rewriting. A running purge ends when the storage is closed."""
        self._is_stopped = True
        for running in (self._timer, self._task):
            if running is not None:
                running.cancel()

    async def request(self, covers: Coverage | None = None, scope: ErasureScope | None = None) -> int:
        """Apply the retention policies, and start a complete scavenge. `report` shows its progress. Returns
        the number of deletion records for which this node has made its own deletions, or 0 (rule 143)."""
        records = await asyncio.gather(*map(self._newest_record, self._partitions))
        known = sum(record for record in records if isinstance(record, int))
        unapplied = []
        for problem, prepare in self._preparations.items():
            try:
                if scope is None or problem != RETENTION_UNAPPLIED:
                    await prepare()
            except AllsourceError as error:  # what is already deleted can still be removed
                unapplied.append(f"{problem}: {error.message}")
        async with self._saving:
            await self._save(self._stored or _DurableState(), self._absent, is_purge_due=True)
            self._requested = max(self._requested + 1, self._wall_us())
            requests = self._requests.setdefault(scope.key if scope else "", _Requests(scope))
            requests.newest, requests.unapplied = self._requested, unapplied
            if covers is not None and covers.deletions <= known:
                requests.covering = max(requests.covering, covers)
        self._wake()
        return 0 if unapplied else known

    @property
    def is_held(self) -> bool:
        """Whether a copy to another node still reads a checkpoint from before the last purge."""
        return self._sender is not None and self._sender.has_retired

    def report(self, within: str = "") -> dict[str, Any]:
        """The state of scavenging on this node as JSON, with the requests for the scope of this key."""
        requests = self._requests.get(within, _Requests())
        stored = self._stored or _DurableState()
        is_held = self.is_held
        return {
            "state": "waiting" if is_held else self._state,
            "requested": requests.newest,
            "finished": 0 if is_held else self._finished,
            "problems": list(requests.problems),
            "erased_timers": requests.erased_timers.total,
            **({"first_erased_timers": list(requests.erased_timers.first)} if within else {}),
            "pending_deletions": sum(self._pending.values()),
            "rewritten_entries": self._rewritten_entries,
            "removed_bytes": self._removed_bytes,
            "purged_at": stored.purged_s,
        }

    def purged(self) -> Purged:
        """What a copy of the store that is made now does not hold."""
        absent = self._absent.partitions if self._absent.map_version == self._map_version() else ()
        return Purged(
            self._storage.identity.replica_id,
            (self._stored or _DurableState()).cleared,
            frozenset(absent).difference(self._kept),
            self._coverage if self._coverage.map_version == self._map_version() else Coverage(),
            {key: each for key, each in self._within.items() if each.map_version == self._map_version()},
        )

    def may_hold_deleted(self, copy: Purged) -> bool:
        """Whether a copy of the store may hold deleted data. The deletions in partitions that this node
        does not host are known as of the newest request."""
        if copy.replica_id != self._storage.identity.replica_id:
            copy = Purged()
        covered = {p: record for p, number, record in copy.cleared if self._kept.get(p) == number}

        def has_newer_record(partition: int) -> bool:
            confirmed = self._newest.get(partition, 0)
            local = progress_of(self._storage, partition).cleared + self._pending.get(partition, 0)
            return isinstance(confirmed, str) or max(confirmed, local) > covered.get(partition, 0)

        return any(has_newer_record(p) for p in self._partitions if p not in copy.absent)

    def metrics(self) -> dict[str, int]:
        """The values for `/metrics`."""
        return {
            "scavenge_pending_deletions": sum(self._pending.values()),
            "scavenge_rewritten_entries": self._rewritten_entries,
            "scavenge_removed_bytes": self._removed_bytes,
            "scavenge_failures": self._failures,
            "scavenge_last_purge_timestamp_seconds": (self._stored or _DurableState()).purged_s,
        }

    # -- rounds

    def _wake(self) -> None:
        if self._task is not None or self._is_stopped:
            return
        if self._timer is not None:
            self._timer.cancel()
        if self._storage.has_deletions or self._stored is not None:
            self._task = self._loop.create_task(self._work(), name="scavenge")
        else:
            self.start()

    async def _work(self) -> None:
        request, problems, pause_s = self._requested, [], ROUND_S
        due = {key: replace(each) for key, each in self._requests.items() if each.newest > self._finished}
        try:
            for observe in self.before_round:
                await observe()
            if request > self._finished:
                problems = await self._serve_and_confirm(request, due)
            else:
                pause_s = await self._background()
        except AllsourceError as error:
            problems, pause_s = [error.message], AFTER_FAILURE_S
            self._failures += 1
            self._log.warning("scavenging failed, and will be repeated", reason=error.message)
        except Exception as error:  # a rewrite is atomic, so the node can keep serving
            problems, pause_s = [f"internal error ({error!r}); see the node's log"], AFTER_FAILURE_S
            self._failures += 1
            self._log.exception("unexpected error while scavenging")
        if request > self._finished:
            self._finished = request
            for key, each in due.items():
                self._requests[key].problems = [*each.unapplied, *problems]
            unapplied = [problem for each in due.values() for problem in each.unapplied]
            self._log.info("finished the requested scavenge", problems=[*unapplied, *problems])
        self._task, self._state = None, "idle"
        self._timer = self._loop.call_later(0 if self._requested > request else pause_s, self._wake)

    async def _serve_and_confirm(self, request: int, due: Mapping[str, _Requests]) -> list[str]:
        """One scavenge serves the requests of all scopes, so that none waits for a queue of others."""
        confirmable: dict[str, Coverage] = {}
        for key, each in due.items():
            is_new = each.covering > max(self._coverage, self._within.get(key, Coverage()))
            timers = await self._find_erased_timers(each.scope) if is_new else ErasedTimers()
            self._requests[key].erased_timers = timers
            if is_new and not (timers.total or each.unapplied):
                confirmable[key] = each.covering
        scopes = () if "" in due else tuple(each.scope for each in due.values() if each.scope)
        if not (problems := await self._serve(request, scopes)) and confirmable:
            await self._confirm(confirmable)
        return problems

    async def _find_erased_timers(self, scope: ErasureScope | None) -> ErasedTimers:
        engine = NodeEngine(self._submit, self._storage.partition_count)
        timers = await summarized(
            erased_timers(self._storage, self._commits(), engine, self.background.run, scope)
        )
        if timers.total:
            self._log.warning("pending timers may hold the data of erased events", **timers._asdict())
        return timers

    async def _background(self) -> float:
        """One round. Returns the pause until the next."""
        unfinished = await self._round(self._wall_us() - MOVES_KEPT_S * 1_000_000, is_requested=False)
        if self._requested > self._finished:
            return 0
        stored, began_us = self._stored or _DurableState(), self._steady_us()
        age_ms = abs(self._wall_us() // 1000 - stored.purged_s * 1000)
        if (self._is_resuming and not unfinished) or (
            age_ms >= self._settings.purge_interval_ms
            and await self.background.run(self._cleared) != stored.cleared
        ):
            await self._purge_completely(self._finished)
        elif self._rewritten_entries != self._purged_entries and began_us >= self._purge_at_us:
            await self._purge(complete=False)
            self._purge_at_us = self._steady_us() + _PURGE_PAUSE_FACTOR * (self._steady_us() - began_us)
        return _POLL_S if unfinished and not self._obstacle() else ROUND_S

    async def _serve(self, request: int, scopes: tuple[ErasureScope, ...]) -> list[str]:
        """Carry out a request, for these scopes or else for the whole store. Returns what prevents its
        completion."""
        self._examined.clear()  # the records that were left to wait may be due now
        self._state = "waiting"
        records = await asyncio.gather(*map(self._newest_record, self._partitions))
        self._newest = newest = dict(enumerate(records))
        began_us, seen, moved_at = self._wall_us(), None, self._loop.time()
        commits = self._commits()
        while True:
            unfinished = await self._round(began_us, is_requested=True, at_least=commits, scopes=scopes)
            left = {p: why for p, record in newest.items() if (why := self._why_not_cleared(p, record))}
            if not left and not unfinished:
                break
            commits = {p: index for p, index in commits.items() if p in unfinished} | {
                p: 0 for p in left if p not in unfinished
            }
            now: list[object] = [self._copies_awaited(left)]
            now += [(self._replica.commit_index(p), progress_of(self._storage, p)) for p in left]
            now += [(0, progress_of(self._storage, p)) for p in unfinished]
            if now != seen and not self._obstacle():
                seen, moved_at = now, self._loop.time()
            elif self._loop.time() - moved_at > STALL_S:
                left = {**dict.fromkeys(unfinished, "it could not be rewritten"), **left}
                break
            if all(isinstance(newest[p], str) for p in left) and not unfinished:
                break
            self._state = "waiting"
            await asyncio.sleep(_POLL_S)
        obstacle = self._obstacle()
        await self._purge_completely(request)
        by_reason: dict[str, list[str]] = {}
        for partition, why in sorted(left.items()):
            by_reason.setdefault(obstacle or why, []).append(str(partition))
        return [f"partition {', '.join(numbers)}: {why}" for why, numbers in by_reason.items()]

    def _copies_awaited(self, partitions: Collection[int]) -> Mapping[int, int]:
        """The progress of all copies to this node, if one of these partitions is among them."""
        copies = dict(self._replica.core.copies or ())
        return {} if copies.keys().isdisjoint(partitions) else copies

    async def _newest_record(self, partition: int) -> int | str:
        """The version of the partition's newest deletion record, or why it is unknown."""
        read = ReadStream(deletions_stream(partition, len(self._partitions)), limit=1)
        try:
            return (await call(self._submit, read, StreamPage)).current_version
        except NotFound:
            return 0
        except AllsourceError as error:
            return f"no leader confirmed the newest deletion [{error.code}]"

    def _why_not_cleared(self, partition: int, record: int | str) -> str:
        """Why the local replica may still hold data that was deleted up to `record`; empty if it cannot."""
        if partition not in self._kept:
            return ""
        if isinstance(record, str):
            return record
        number, examined = self._examined.get(partition, (0, 0))  # only a request with scopes has any
        ahead = examined if number == self._kept[partition] else 0
        core, is_cleared = (
            self._replica.core,
            max(ahead, progress_of(self._storage, partition).cleared) >= record,
        )
        if not is_cleared and core.copy_waits(core.node_id, partition):
            return "the copy of the replica waits for disk space, or the cluster is paused"
        if record and self._copies_awaited([partition]):
            return "the copy of the replica makes no progress"
        if record and partition not in core.groups:  # its records may be of a lost history
            return "the replica is corrupt or has moved, and is not erased yet"
        return "" if is_cleared else "the replica has not received the newest deletion"

    async def _round(
        self,
        prune_until_us: int,
        *,
        is_requested: bool,
        at_least: Mapping[int, int] | None = None,
        scopes: tuple[ErasureScope, ...] = (),
    ) -> Collection[int]:
        """Scavenge each partition once. With `at_least`, only those that it names. Returns the partitions
        that have more to prune, or whose stored commit index is below their value in `at_least`."""
        groups, unfinished = self._replica.core.groups, []
        self._pending = await self.background.run(
            lambda: {p: self._pending_in(p) for p in self._partitions if p in groups}
        )
        began_us, self._worked_us = self._steady_us(), 0
        commits = self._commits()  # what is committed during the round must not prolong it
        wait = None if is_requested and not scopes else self.last_backup.wait(scopes)
        self._state, self._slice_began_us = "rewriting", began_us

        def plan(partition: int, examined: int) -> tuple[Scavenge, int]:
            stored = min(self._storage.load(partition).hard.commit, commits[partition])
            bound = min(stored, self.cuts.limit(partition, is_requested=is_requested))
            forget_until_us = self._wall_us() - self._settings.deduplication_window_ms * 1000
            run = Scavenge(
                self._storage,
                partition,
                bound,
                forget_until_us,
                prune_until_us,
                _PRUNED_PER_ROUND,
                is_thorough=is_requested,
                wait=wait,
                examined=examined,
                pace=self.background,
            )
            return run, bound

        for partition in self._partitions:
            if not is_requested and self._requested > self._finished:
                return self._partitions[partition:]
            if (group := groups.get(partition)) is None or (
                at_least is not None and partition not in at_least
            ):
                continue
            try:
                number, examined = self._examined.pop(partition, (0, 0))
                examined = examined if number == group.replica_generation else 0
                run, bound = await self.background.run(plan, partition, examined)
                is_done = await self._follow(partition, group, run, bound)
                if groups.get(partition) is not group:
                    continue
                self._examined[partition] = group.replica_generation, run.examined
                if not is_done or run.has_more or bound < (at_least or {}).get(partition, 0):
                    unfinished.append(partition)
                self._pending[partition] = self._pending_in(partition)
            except Corrupt as fault:
                self._quarantine(partition, fault)
            await self._pause()
        self._percent = share_to_keep_up(
            self._settings.loop_percent,
            self._worked_us,
            self._steady_us() - began_us,
            began_us - self._round_began_us,
        )
        self._round_began_us = began_us
        return unfinished

    async def _follow(self, partition: int, group: object, run: Scavenge, bound: int) -> bool:
        """Do the steps of a run. Returns False if it had to be abandoned, which only repeats work."""
        groups, steps = self._replica.core.groups, self._counted(partition, bound, run)
        entries = size = 0
        while True:
            if needs_purge(self._storage):
                await self._purge(complete=False)
                self._state, self._slice_began_us = "rewriting", self._steady_us()
            if groups.get(partition) is not group or self._obstacle():
                return False
            try:
                next(steps)
            except StopIteration:
                return True
            finally:
                self._rewritten_entries += run.rewritten_entries - entries
                self._removed_bytes += max(0, run.removed_bytes - size)
                entries, size = run.rewritten_entries, run.removed_bytes
            await self._pause()

    async def _pause(self) -> None:
        """Pause once a slice is used up, for as long as the share of the loop requires."""
        now = self._steady_us()
        worked_us = now - self._slice_began_us
        if worked_us < self._slice_us:
            return
        if (total := sum(self._commits().values())) != self._commit_sum:
            self._commit_sum, self._committed_at_us = total, now
        self._worked_us += worked_us
        percent = self._percent
        if now - self._committed_at_us > _IDLE_US:
            percent = max(percent, RAISED_PERCENT)
        pause_us = min(_PAUSE_US_MAX, worked_us * (100 - percent) // percent)
        await asyncio.sleep(pause_us / 1e6)
        await self.background.turn()
        self._slice_began_us = self._steady_us()
        late_us = max(0, self._slice_began_us - now - pause_us)
        self._slice_us = min(SLICE_US_MAX, SLICE_US + late_us * percent // max(1, 100 - percent))

    def _obstacle(self) -> str:
        """Why nothing may be rewritten now; empty if there is no reason."""
        if self.cuts.is_held:
            return "a checkpoint is being made"
        if self._replica.stuck is not None:  # consensus has decided on writes that storage lacks
            return self._replica.stuck.message
        refusal = self._storage.pressure()
        return refusal.reason if refusal is not None and refusal.up_to >= Priority.CLUSTER_MAP else ""

    # -- purging

    async def _purge(self, *, complete: bool) -> None:
        self._state, entries = "purging", self._rewritten_entries
        await asyncio.to_thread(self._storage.purge, complete=complete)
        self._purged_entries = entries

    async def _purge_completely(self, request: int) -> None:
        """`request` is the newest one that needs no further purge afterwards."""
        cleared, began_s = await self.background.run(self._cleared), self._wall_us() // 1_000_000
        absent = _Absent(self._map_version(), tuple(p for p in self._partitions if p not in self._kept))
        await self._purge(complete=True)
        if self._sender and request > self._finished and self.may_hold_deleted(Purged()):
            self._sender.retire()
        async with self._saving:
            stored = _DurableState(began_s, cleared, self._wall_us() // 1_000_000)
            await self._save(stored, absent, is_purge_due=self._requested > request)
        self._is_resuming = False

    async def _save(self, stored: _DurableState, absent: _Absent, *, is_purge_due: bool) -> None:
        encode = msgspec.msgpack.encode
        self._storage.stage_meta(
            {
                _KEY: encode(stored),
                _ABSENT_KEY: encode(absent),
                _PURGE_DUE_KEY: b"1" if is_purge_due else b"",
            }
        )
        await asyncio.to_thread(self._storage.sync_meta)
        self._stored, self._absent = stored, absent

    async def _confirm(self, confirmed: Mapping[str, Coverage]) -> None:
        coverage, encode = confirmed.get("", self._coverage), msgspec.msgpack.encode
        within = {key: each for key, each in {**self._within, **confirmed}.items() if each > coverage}
        self._storage.stage_meta({_COVERAGE_KEY: encode(coverage), _WITHIN_KEY: encode(within)})
        await asyncio.to_thread(self._storage.sync_meta)
        self._coverage, self._within = coverage, within

    # -- the state of the partitions

    def _commits(self) -> dict[int, int]:
        return {partition: self._replica.commit_index(partition) for partition in self._partitions}

    def _cleared(self) -> tuple[tuple[int, int, int], ...]:
        return tuple(
            (partition, self._kept[partition], cleared)
            for partition in self._partitions
            if partition in self._kept and (cleared := cleared_of(self._storage, partition))
        )

    def _pending_in(self, partition: int) -> int:
        try:
            head = self._storage.head(partition, deletions_stream(partition, len(self._partitions)))
        except Corrupt:  # the run finds it too
            return 0
        return 0 if head is None else max(0, head.version - progress_of(self._storage, partition).cleared)
