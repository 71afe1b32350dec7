"""Builds the data directories of a new cluster from an old cluster's checkpoints, or from a backup.

Committed entries are identical in every checkpoint that has them. Each log is copied up to the restore
point (`model.recovery.restore_point`). Every record is verified first, and a corrupt one is taken from
another checkpoint. The indexes are rebuilt. The log then gets its new voters (`model.recovery.forced`), and
keeps its old configuration entries. The old cluster map is not copied: the control partition stays empty,
and the new cluster bootstraps from its config file. Last come the restore's own events, which suspend
retention and timers, and record what is missing (`model.recovery.restore_deletions`).

No node may start until every directory is complete. `storage.files.directory` enforces that.

The same input always leads to the same logs, and an interrupted restore leaves a prefix of each. The next
attempt continues at its end (`log_copy`). Worker processes read large inputs, one partition at a time.
"""

import hashlib
import json
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from datetime import datetime
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, NamedTuple

from allsource.storage.concurrency.processes import in_processes
from allsource.storage.files.checkpoint import read_cut
from allsource.storage.files.directory import check_empty, claim_existing, claim_to_restore, restored
from allsource.storage.files.format import Format, Layout, read_format
from allsource.storage.files.later_erasures import Origin, undone_erasures
from allsource.storage.model.appends.decision import size_in_record
from allsource.storage.model.cleanup.backup_wait import LAST_BACKUP
from allsource.storage.model.deletion.retention import (
    POLICIES_SET,
    SUSPENDED,
    StoredPolicies,
    policy_chunks,
)
from allsource.storage.model.entry import (
    EVENTS,
    Append,
    Entry,
    NewAppend,
    Part,
    chunk_heads,
    decode_entry,
    make_entry,
    make_gap,
)
from allsource.storage.model.errors import AllsourceError, Corrupt, InvalidRequest
from allsource.storage.model.events import Event
from allsource.storage.model.history import CONTINUED, history_id
from allsource.storage.model.identity import FOUNDING_ID
from allsource.storage.model.log import PartitionState, PartitionWrite
from allsource.storage.model.partition import POLICY_STREAM, partition_of
from allsource.storage.model.recovery.forced import RESTORED, forced
from allsource.storage.model.recovery.restore_point import (
    GroupRewind,
    LogSummary,
    RestorePoint,
    RestoreSource,
    choose_restore_point,
    moving_marks,
)
from allsource.storage.model.timer_state.timer_records import COUNT_MARK
from allsource.storage.model.timers import TIMER_BYTES_MAX
from allsource.storage.model.times import as_microseconds
from allsource.storage.rocksdb.adoption import is_log_complete
from allsource.storage.rocksdb.bulk import processes_for
from allsource.storage.rocksdb.log_copy import Copied, Piece, Target, pieces, saved_key
from allsource.storage.rocksdb.storage import RocksStorage

_BATCH_BYTES = 4 << 20
_APPENDS_AT_ONCE = 256
_APPEND_BYTES_AT_ONCE = 256 << 10
_TABLES = "restoring-tables"
"""The folder in a data directory for the tables that are not ingested yet."""
_REVISION = 4
"""Raise it when the same input leads to other logs, so that nodes restored by different releases notice."""


class Place(NamedTuple):
    """A node of the new cluster, and where its data goes."""

    node_id: str
    path: Path


class Restored(NamedTuple):
    """The result of restoring one partition."""

    partition: int
    events: int
    replicas: Sequence[str]
    omitted: int = 0
    """Events in the checkpoints that were committed after the cut."""
    rewound: Sequence[str] = ()
    """The consumer groups whose position was moved back."""
    resumed: int = 0
    """How many of the events an interrupted attempt had already written."""
    timers: int = 0
    """How many timers are pending."""


class _Copy(NamedTuple):
    """What one checkpoint has of a partition."""

    storage: RocksStorage
    commit: int
    term: int


class Restore(ABC):
    """Writes the data directories of a new cluster. A subclass supplies the old cluster's logs, and is
    pickled for the workers."""

    source: Format
    """Describes the old cluster."""
    origin: str
    """Where the logs come from, for the record in each of them."""
    point: RestorePoint
    retention = StoredPolicies()
    """The restored retention policies, once `run` is complete."""
    _may_have_timers = False
    backup_us = 0
    """The time of the old cluster's newest backup, or 0. The new cluster then expects backups too."""

    @abstractmethod
    def _inputs(self) -> list[str]:
        """Ids that identify what is restored from."""

    @abstractmethod
    def _term(self, partition: int) -> int:
        """The newest term that the old partition is known to have reached."""

    @abstractmethod
    def _stored_events(self, partition: int) -> int:
        """The number of committed events in the input, including those after the restore point."""

    @abstractmethod
    def _committed(self, after: Copied) -> Iterator[list[Entry]]:
        """The rest of a log up to the restore point, verified, in batches."""

    def _expected_events(self, partition: int) -> int:
        """About how many events are restored."""
        return self._stored_events(partition)

    def _had_timers(self) -> bool:
        """False if the old cluster is known never to have had a timer."""
        return True

    def _is_complete(self, copied: Copied, state: PartitionState) -> bool:
        """Whether a copied log and its `_deletions` are known to explain each gap (rule 128)."""
        return not copied.may_lack_records

    def _processes(self, events: int) -> int:
        return processes_for(events)

    def _timer_records(self, partition: int) -> Sequence[NewAppend]:
        """The appends that replace the timer records which the restored log lacks."""
        return ()

    def _deletions(self, partition: int, event_ids: Iterator[bytes]) -> Iterator[NewAppend]:
        """The deletion records that follow the restored log. `_inputs` must identify them."""
        return iter(())

    def run(
        self,
        places: Sequence[Place],
        cluster_id: str,
        replicas: Sequence[Sequence[str]],
        *,
        voters: Sequence[Sequence[str]] = (),
        meta: Mapping[str, bytes] | None = None,
        progress: Callable[[int, float], None] = lambda events, share: None,
    ) -> Iterator[Restored]:
        """Create the data directories, and yield the result of each partition, in any order.

        `replicas` lists the nodes of each partition. Nodes that are not in `places` are restored elsewhere,
        from the same input. `voters` lists each partition's replica names, if they differ from the
        node names. `meta` is stored in each directory. `progress` receives the number of further positions,
        and the completed fraction.

        Raises `StorageFault` or a subclass. No node can start from a directory until the iteration
        completes.
        """
        check_empty([path for _, path in places], cluster_id)
        digest = self._digest(cluster_id, replicas)
        # An interrupted restore continues only under the same plan, which includes how it writes its logs.
        plan = hashlib.sha256(digest + json.dumps([voters, _TABLES]).encode()).hexdigest().encode()
        with ExitStack() as undo:
            nodes = {place.node_id: self._open(place, cluster_id, plan, undo) for place in places}
            # The shortest log is last. It needs every piece, so it takes the files.
            targets = [
                sorted(
                    (nodes[node][p] for node in replicas[p] if node in nodes), key=lambda each: -each.held
                )
                for p in range(self.source.partitions)
            ]
            # All replicas of the policies must agree, although each may read only its node's partitions.
            deciding = set(replicas[partition_of(POLICY_STREAM, self.source.partitions)])
            self._may_have_timers = self._had_timers() and not all(map(deciding.issubset, replicas))
            for copied in _policies_last(undo.enter_context(closing(self._copy(targets, progress)))):
                p = copied.partition
                yield self._finish(copied, replicas[p], (voters or replicas)[p], targets[p], digest)
            last_backup = {LAST_BACKUP: b"%d" % self.backup_us} if self.backup_us else {}
            for storage in (node[0].storage for node in nodes.values()):
                shutil.rmtree(storage.path / _TABLES, ignore_errors=True)
                cleared = dict.fromkeys(filter(storage.get_meta, map(saved_key, range(len(targets)))), b"")
                storage.put_meta({**(meta or {}), **last_backup, **cleared, RESTORED: digest})
            for _, path in places:
                restored(path)

    def _open(self, place: Place, cluster_id: str, plan: bytes, undo: ExitStack) -> list[Target]:
        """Open a node's store. It keeps what an attempt with the same plan wrote, if that is intact."""

        def opened(*, resumes: bool) -> list[Target]:
            owner = cluster_id, place.node_id, self.source.partitions
            with ExitStack() as attempt:
                storage = RocksStorage(claim_to_restore(place.path, *owner, plan, resumes=resumes))
                attempt.callback(storage.close)
                targets = [Target(storage, self._empty(p), end) for p, end in enumerate(self.point.ends)]
                undo.push(attempt.pop_all())
            shutil.rmtree(place.path / _TABLES, ignore_errors=True)
            (place.path / _TABLES).mkdir(exist_ok=True)
            return targets

        with suppress(Corrupt):
            return opened(resumes=True)
        return opened(resumes=False)

    def _empty(self, partition: int) -> Copied:
        has_policies = partition == partition_of(POLICY_STREAM, self.source.partitions)
        return Copied(partition, has_policies, GroupRewind(self.point.horizon_us))

    def _copy(
        self, targets: Sequence[Sequence[Target]], progress: Callable[[int, float], None]
    ) -> Generator[Copied]:
        """Copy each partition's log to its targets, and yield it when it has reached the restore point."""
        jobs: list[tuple[Copied, Path | None]] = []
        for partition, local in enumerate(targets):
            if local:  # a new folder, because the workers of a killed attempt may still write to theirs
                jobs.append((local[-1].copied, Path(mkdtemp(dir=local[-1].storage.path / _TABLES))))
            elif (empty := self._empty(partition)).has_policies:
                jobs.append((empty, None))
            else:
                yield empty
        done = {copied.partition: copied.events for copied, _ in jobs}
        total = max(1, sum(map(self._expected_events, done)))
        progress(0, sum(done.values()) / total)
        with closing(in_processes(self._pieces, jobs, self._processes(total - sum(done.values())))) as read:
            for piece in read:
                partition, events = piece.copied.partition, piece.copied.events
                for target in targets[partition]:
                    target.add(piece, moves=target is targets[partition][-1])
                before, done[partition] = done[partition], events
                progress(events - before, sum(done.values()) / total)
                if piece.is_last:
                    yield piece.copied

    def _pieces(self, job: tuple[Copied, Path | None]) -> Iterator[Piece]:
        copied, folder = job
        return pieces(copied, self._committed(copied), folder)

    def _digest(self, cluster_id: str, replicas: Sequence[Sequence[str]]) -> bytes:
        """A digest of everything that decides the restored logs, of all partitions on all nodes."""
        terms = [self._term(partition) for partition in range(self.source.partitions)]
        point = self.point.ends, self.point.horizon_us
        described = json.dumps([_REVISION, self._inputs(), point, terms, cluster_id, replicas])
        return hashlib.sha256(described.encode()).hexdigest()[:32].encode()

    def _finish(
        self,
        copied: Copied,
        nodes: Sequence[str],
        voters: Sequence[str],
        targets: Sequence[Target],
        digest: bytes,
    ) -> Restored:
        """Append the restore's own entries to a copied log."""
        partition, events, timers, end = copied.partition, copied.events, copied.timers, copied.index
        if copied.policy_event:
            self.retention = StoredPolicies.of(Event._make(copied.policy_event))
        event_ids = (hashlib.sha256(b"%b %d %d" % (digest, partition, n)).digest()[:16] for n in count())
        appends = list(self._deletions(partition, event_ids))
        records = self._timer_records(partition) if targets else ()
        timers.add(new.append for new in records)
        self._may_have_timers |= timers.pending > 0
        if copied.has_policies and (self.retention.policies or self._may_have_timers):
            appends.append(_suspension(self.retention, next(event_ids)))
            self.retention = self.retention._replace(suspended=True)
        if not targets:
            return Restored(partition, 0, nodes)
        marks = copied.rewind.marks()
        # Each of these steps writes one entry, so the length of a log shows which ones it still needs.
        founding = partial(self._founding, copied, voters, digest)
        steps: list[Callable[[PartitionState], PartitionWrite]] = [founding]
        steps += [partial(_appending, some) for some in _in_entries(appends)]
        steps += [partial(_appending, some) for some in _by_size(records)]
        if moved := (*marks.values(), *timers.marks()):
            steps.append(partial(moving_marks, marks=moved))
        for target in targets:
            storage = target.storage
            for step in steps[max(0, target.held - end) :]:
                storage.write([step(storage.load(partition))])
            assert storage.load(partition).last_index == self.point.ends[partition] + len(steps)
            storage.sync()
        resumed = max(target.resumed for target in targets)
        omitted = max(0, self._stored_events(partition) - events)
        return Restored(partition, events, nodes, omitted, list(marks), resumed, timers.pending)

    def _founding(
        self, copied: Copied, voters: Sequence[str], digest: bytes, state: PartitionState
    ) -> PartitionWrite:
        """The write that commits the restored log, and gives it its new voters."""
        state.hard = state.hard._replace(commit=state.last_index)
        why, term = f"restored from {self.origin}", self._term(state.partition)
        # All machines write the same entries, so the cluster's own history starts at its founding.
        history, is_complete = history_id(digest), self._is_complete(copied, state)
        return forced(
            state, voters, why, term=term, history=history, cause=CONTINUED, is_complete=is_complete
        )


def _policies_last(logs: Iterator[Copied]) -> Iterator[Copied]:
    """Whether to suspend the policies depends on the timers of all partitions."""
    last = []
    for copied in logs:
        if copied.has_policies:
            last.append(copied)
        else:
            yield copied
    yield from last


def _suspension(stored: StoredPolicies, event_id: bytes) -> NewAppend:
    chunks = policy_chunks(stored.policies, event_id, SUSPENDED)
    part = Part(POLICY_STREAM, stored.version + 1, 1, event_id, 0, (POLICIES_SET,), chunk_heads(chunks))
    return NewAppend(Append((part,)), tuple(chunk.data for chunk in chunks))


def _in_entries(appends: Sequence[NewAppend]) -> list[list[NewAppend]]:
    """The appends in batches that are small enough to be replicated."""
    batches: list[list[NewAppend]] = []
    size = 0
    for new in appends:
        if not batches or len(batches[-1]) == _APPENDS_AT_ONCE or size >= _APPEND_BYTES_AT_ONCE:
            batches.append([])
            size = 0
        batches[-1].append(new)
        size += size_in_record(new)
    return batches


def _by_size(records: Sequence[NewAppend]) -> Iterator[list[NewAppend]]:
    """Appends of timer records, in groups that fit into an entry."""
    some: list[NewAppend] = []
    size = 0
    for new in records:
        some.append(new)
        size += sum(len(record.content) for record in new.append.timers)
        if size >= TIMER_BYTES_MAX or len(some) == _APPENDS_AT_ONCE:
            yield some
            some, size = [], 0
    if some:
        yield some


def _appending(appends: Sequence[NewAppend], state: PartitionState) -> PartitionWrite:
    """The write that appends and commits. Unlike a client's appends, these may have hollow parts."""
    entry = make_entry(
        partition=state.partition,
        index=state.last_index + 1,
        term=state.last_term,
        kind=EVENTS,
        first_position=state.next_position,
        timestamp_us=state.last_timestamp_us,
        appends=appends,
        rewritten=not all(new.data for new in appends),
    )
    return PartitionWrite(state.partition, state.hard._replace(commit=entry.index), None, [entry])


def _open_origin(checkpoint: Path, format: Format, undo: ExitStack) -> Origin | None:
    """The store that the checkpoint lies in. None for a copy elsewhere, and if the store is damaged or its
    node runs."""
    path = checkpoint.resolve().parent.parent
    with suppress(AllsourceError, OSError):
        if (outer := read_format(path)) and outer.replica_id == format.replica_id and outer.has_deletions:
            storage = RocksStorage(claim_existing(path, read_only=True), read_only=True)
            undo.callback(storage.close)
            return Origin(storage, format.partitions)
    return None


class Restoring(Restore):
    """A restore from checkpoints. Use it in a `with` statement, which releases them."""

    def __init__(self, checkpoints: Sequence[Path], *, all_events: bool = False) -> None:
        """Open the checkpoints, changing nothing. `all_events`: restore the events after a cut too. Raises
        `InvalidRequest` if something is missing or they do not belong together, and `StorageFault`."""
        formats = {path: _format_of(path) for path in checkpoints}
        # The order of the arguments must not change what is written: each machine may use another one.
        formats = dict(sorted(formats.items(), key=lambda item: (item[1].node_id, _id_of(item[1]))))
        self._formats, self._all_events = formats, all_events
        self._checkpoint_ids = sorted({_id_of(format) for format in formats.values()})
        first, self.source = next(iter(formats.items()))
        self.origin = f"checkpoints of {self.source.source}"
        for path, format in formats.items():
            if (format.cluster_id, format.partitions) != (self.source.cluster_id, self.source.partitions):
                raise InvalidRequest(
                    f"{path} is a checkpoint of {format.source} with {format.partitions} partitions, and"
                    f" {first} of {self.source.source} with {self.source.partitions}: name"
                    " checkpoints of one cluster"
                )
        with ExitStack() as undo:
            storages = []
            for path in formats:
                storages.append(RocksStorage(claim_existing(path, read_only=True), read_only=True))
                undo.callback(storages[-1].close)
            _check_one_founding(dict(zip(formats, storages, strict=True)))
            self.backup_us = max(int(storage.get_meta(LAST_BACKUP) or 0) for storage in storages)
            self._storages = storages
            self._copies = [_copies(storages, partition) for partition in range(self.source.partitions)]
            if missing := ", ".join(str(p) for p, copies in enumerate(self._copies) if not copies):
                raise InvalidRequest(
                    f"no checkpoint has committed entries of partition {missing}: also name a"
                    " checkpoint of a node that had a replica of it"
                )
            self._sources = list(map(_source, formats, formats.values(), storages, strict=False))
            self.ignored: dict[Path, list[int]] = {}
            """By checkpoint, the partitions whose log there was given up by a forced recovery."""
            for partition in range(self.source.partitions):
                self._keep_one_history(partition, list(formats), storages)
            self.point = choose_restore_point(self._sources, self.source.partitions, all_events=all_events)
            self._undo = undo.pop_all()

    def metadata(self, key: str) -> list[bytes]:
        """The values of this key in the checkpoints that have it."""
        return [value for storage in self._storages if (value := storage.get_meta(key))]

    def _keep_one_history(
        self, partition: int, paths: Sequence[Path], storages: Sequence[RocksStorage]
    ) -> None:
        """Ignore the logs that contradict the one with the newest term, if they are of the same backup:
        the cluster did not serve them. Raises `InvalidRequest` for any other contradiction."""
        copies = self._copies[partition]
        terms = {copy.storage: copy.storage.load(partition).last_term for copy in copies}
        newest = max(copies, key=lambda copy: terms[copy.storage])
        kept = storages.index(newest.storage)
        for copy in [copy for copy in copies if _contradict(copy, newest, partition)]:
            at = storages.index(copy.storage)
            source, other = self._sources[at], self._sources[kept]
            is_same_backup = (source.name, source.cut) == (other.name, other.cut)
            if not is_same_backup or terms[copy.storage] == terms[newest.storage]:
                raise InvalidRequest(
                    f"{paths[at]} and {paths[kept]} have different logs of partition {partition}, because"
                    " it was recovered by force. Name only checkpoints from before the recovery, or only"
                    " those of the recovered cluster"
                )
            copies.remove(copy)
            logs = {p: log for p, log in source.logs.items() if p != partition}
            self._sources[at] = source._replace(logs=logs)
            self.ignored.setdefault(paths[at], []).append(partition)

    def __reduce__(self) -> tuple[Any, ...]:
        """A worker opens the checkpoints again."""
        return partial(Restoring, all_events=self._all_events), (list(self._formats),)

    def _processes(self, events: int) -> int:
        # Each process would convert a checkpoint of log format 1 for itself.
        is_current = all(format.layout is Layout.CURRENT for format in self._formats.values())
        return super()._processes(events) if is_current else 1

    def _had_timers(self) -> bool:
        with suppress(Corrupt):
            return any(
                copy.storage.mark(partition, COUNT_MARK)
                for partition, copies in enumerate(self._copies)
                for copy in copies
            )
        return True

    def __enter__(self) -> Restoring:
        return self

    def __exit__(self, *_: object) -> None:
        self._undo.close()

    def logs(self) -> list[PartitionState]:
        """Every log that may be restored, as each checkpoint has it."""
        return [copy.storage.load(p) for p, copies in enumerate(self._copies) for copy in copies]

    def undone_erasures(self) -> list[int]:
        """The partitions with an erasure after the restore point, as far as the checkpoints and the
        data directories around them know."""

        def log_end(partition: int) -> tuple[RocksStorage, int]:
            longest = max(self._copies[partition], key=lambda copy: copy.commit)
            return longest.storage, self.point.ends[partition]

        partitions: set[int] = set()
        for path, format in self._formats.items():
            with ExitStack() as undo:
                partitions.update(undone_erasures(path, log_end, _open_origin(path, format, undo)))
        return sorted(partitions)

    def _inputs(self) -> list[str]:
        return self._checkpoint_ids

    def _term(self, partition: int) -> int:
        return max(copy.term for copy in self._copies[partition])

    def _stored_events(self, partition: int) -> int:
        return max(source.logs[partition].events for source in self._sources if partition in source.logs)

    def _doubtful(self, partition: int) -> list[RocksStorage]:
        """The checkpoints whose log up to the restore point may have a gap, but not its deletion record."""
        holders, end = [copy.storage for copy in self._copies[partition]], self.point.ends[partition]
        return [
            storage
            for (path, format), storage in zip(self._formats.items(), self._storages, strict=True)
            if storage in holders and not is_log_complete(path, format, storage, partition, end)
        ]

    def _committed(self, after: Copied) -> Iterator[list[Entry]]:
        partition, end = after.partition, self.point.ends[after.partition]
        copies = [copy._replace(commit=min(copy.commit, end)) for copy in self._copies[partition]]
        doubtful = self._doubtful(partition)
        copies.sort(key=lambda copy: copy.storage in doubtful)
        if doubtful and after.index:  # an interrupted attempt may not have saved which copies it has used
            earlier = self._empty(partition)
            next(some for some in self._committed(earlier) if some[-1].index >= after.index)
            after.may_lack_records = earlier.may_lack_records
        index, term, position = after.index + 1, after.term, after.events + 1
        while index <= end:
            for copy in copies:
                if intact := _verified(copy, partition, index):
                    after.may_lack_records |= copy.storage in doubtful
                    break
            else:
                raise Corrupt(
                    f"entry {index} of partition {partition} is damaged in each checkpoint that has it;"
                    " name a checkpoint of another node, too, or take another one"
                )
            if intact[-1].index > end:
                raise InvalidRequest(
                    f"partition {partition} was scavenged beyond the checkpoints' cut; restore all their"
                    " events (--all-events)"
                )
            if (
                intact[0].first_index < index
                and intact[0].first_position <= position <= intact[0].next_position
            ):
                intact[0] = make_gap(
                    intact[0], index, position
                )  # another checkpoint supplied its beginning
            for entry in intact:
                if (entry.first_index, entry.first_position) != (index, position) or entry.term < term:
                    raise Corrupt(
                        f"the checkpoints do not agree about entry {index} of partition {partition}:"
                        " one of them comes from a cluster that was recovered by force; use only"
                        " checkpoints from one side of that recovery"
                    )
                index, term, position = entry.index + 1, entry.term, entry.next_position
            yield intact


def _format_of(path: Path) -> Format:
    format = read_format(path)
    if format is None or format.checkpoint is None:
        what = "is not a checkpoint" if format is None else f"is the data directory of {format.source}"
        raise InvalidRequest(
            f"{path} {what}; name checkpoints, as `allsource checkpoint` makes them in `checkpoints/` of"
            " each data directory"
        )
    return format


def _check_one_founding(checkpoints: Mapping[Path, RocksStorage]) -> None:
    """Raise `InvalidRequest` for checkpoints of two clusters that share their configured id."""
    paths = {storage.get_meta(FOUNDING_ID): path for path, storage in checkpoints.items()}
    paths.pop(None, None)  # taken by a version without founding ids
    if len(paths) > 1:
        raise InvalidRequest(
            f"{' and '.join(map(str, paths.values()))} belong to clusters that were founded separately from"
            " one file: name checkpoints of one cluster"
        )


def _id_of(checkpoint: Format) -> str:
    assert checkpoint.checkpoint is not None
    return checkpoint.checkpoint.id


def _source(path: Path, format: Format, storage: RocksStorage) -> RestoreSource:
    """What the choice of the restore point needs to know of a checkpoint."""
    assert format.checkpoint is not None
    logs, newest_us = {}, 0
    for partition in range(format.partitions + 1):  # the control partition has timestamps too
        try:
            state = storage.load(partition)
        except Corrupt:
            continue
        newest_us = max(newest_us, state.last_timestamp_us)
        if state.hard.commit and partition < format.partitions:
            logs[partition] = _summary(storage, state)
    name, cut = read_cut(path) or (path.resolve().name, None)
    try:
        taken_us = as_microseconds(datetime.fromisoformat(format.checkpoint.taken))
    except ValueError:
        taken_us = 0
    return RestoreSource(format.node_id, name, cut, taken_us, newest_us, logs)


def _summary(storage: RocksStorage, state: PartitionState) -> LogSummary:
    commit = state.hard.commit
    last = _verified(_Copy(storage, commit, 0), state.partition, commit)
    commit_us, events = (last[0].timestamp_us, last[0].next_position - 1) if last else (0, 0)
    voters = len(state.configurations[-1].configuration.voters) if state.configurations else 1
    return LogSummary(commit, commit_us, events, state.last_index, voters)


def _copies(storages: Sequence[RocksStorage], partition: int) -> list[_Copy]:
    """What the checkpoints have of a partition, the longest first."""
    copies = []
    for storage in storages:
        try:
            hard = storage.load(partition).hard
        except Corrupt:
            continue  # another checkpoint may be intact
        if hard.commit:
            copies.append(_Copy(storage, hard.commit, hard.term))
    return sorted(copies, key=lambda copy: -copy.commit)


def _contradict(first: _Copy, other: _Copy, partition: int) -> bool:
    """Whether neither committed log is a prefix of the other. Two forced recoveries can use the same term,
    so the configurations are compared too."""
    end = min(first.commit, other.commit)
    terms: set[int] = set()
    configurations = set()
    for copy in (first, other):
        terms.update(entry.term for entry in _verified(copy._replace(commit=end), partition, end))
        logged = copy.storage.load(partition).configurations
        configurations.add(tuple(at for at in logged if at.index <= end))
    return len(terms) > 1 or len(configurations) > 1


def _verified(copy: _Copy, partition: int, first: int) -> list[Entry]:
    """The entries from `first` on, up to one that is corrupt or not committed in this checkpoint."""
    size = _BATCH_BYTES
    while True:
        try:
            records = copy.storage.records(partition, first, copy.commit, size)
            break
        except Corrupt:
            if not size:
                return []
            size >>= 4  # the corrupt record may be further on
    verified = []
    for record in records:
        try:
            verified.append(decode_entry(record))
        except Corrupt:
            break
    return verified
