"""Keeps a running node's users in line with the cluster's (rules 59 to 63).

Two tasks do the work, so that a missing majority never delays a file or a revision that the node has. One
applies what the node knows. The other stores the changes of its file, and fetches a revision that the local
replica of the control partition does not deliver.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.messages import Heartbeat
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.protocol.requests import (
    AppendPart,
    AppendRequest,
    AppendResult,
    ReadStream,
    StreamPage,
)
from allsource.config.document import ConfigFault
from allsource.node.admission.watcher import UsersWatcher
from allsource.node.replica.exit import ending_on_failure
from allsource.node.requests.internal import SubmitSystem, call
from allsource.node.users.confirmation import NOT_STORED, Confirmation, Report, electorates_of
from allsource.node.users.facts import UsersText
from allsource.node.users.local import USERS_KEY, Effective, LocalUsers
from allsource.node.users.record import USERS_TYPE, Base, StoredUsers, UsersRecord
from allsource.storage.concurrency.event_loop import keep_running
from allsource.storage.interface import Storage
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.errors import (
    AllsourceError,
    InvalidRequest,
    NoOwner,
    NotFound,
    TooLarge,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.model.partition import USERS_STREAM
from allsource.storage.reading.reader import LogReader

LEASE_US = 5_000_000
"""How long a node that is cut off still accepts its users, unless two suspicion timeouts are longer."""
RETRY_S = 0.5
"""The pause between two attempts to store or fetch."""
TOO_LARGE_S = 10.0
"""The pause after an attempt that only a smaller file can correct."""
SPREAD_S = 30.0
"""How long a command waits for the nodes to apply its change. Thousands of users take seconds to parse."""
_SPREAD_POLL_S = 0.02
_NEWEST = ReadStream(USERS_STREAM, limit=1, forward=False)


class ClusterUsers:
    """Decides which users `watcher` holds. `submit` returns None until the node has joined."""

    def __init__(
        self,
        watcher: UsersWatcher,
        storage: Storage,
        cluster_map: Callable[[], ClusterMap],
        submit: Callable[[], SubmitSystem | None],
        log: FilteringBoundLogger,
        *,
        suspicion_us: int,
        steady_us: Callable[[], int],
        wall_us: Callable[[], int],
        publish: Callable[[UsersRecord], None] = lambda record: None,
    ) -> None:
        """`publish` is called in a thread with each new revision."""
        self._publish = publish
        self._watcher, self._storage, self._log = watcher, storage, log
        self._map, self._submit = cluster_map, submit
        self._steady_us, self._wall_us = steady_us, wall_us
        self._confirmation = Confirmation(storage.identity.node_id, max(LEASE_US, 2 * suspicion_us))
        self._saved = LocalUsers.decode(storage.get_meta(USERS_KEY))
        self._local = self._saved or LocalUsers(Base(watcher.file.text))
        self._file = UsersText(*watcher.file)
        self._effective = self._local.effective(self._file)
        self._applied = self._local.record.revision
        self._logged, self._logged_index = 0, 0
        """The newest revision that the log is known to have, and the local index that was read last."""
        self._is_due, self._is_changed = asyncio.Event(), asyncio.Event()
        self._storing = asyncio.Lock()
        self._tasks: list[asyncio.Task[None]] = []
        self._save()
        watcher.follow(self._effective.content.users, self._is_changed.set, self.is_confirmed)
        self._report()

    def start(self) -> None:
        """Start both tasks."""
        self._is_changed.set()
        self._tasks = [
            asyncio.create_task(
                keep_running(self._apply_forever, "applying the users"), name="apply users"
            ),
            asyncio.create_task(keep_running(self._store_forever, "storing the users"), name="store users"),
        ]

    async def stop(self) -> None:
        """Stop them."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # -- heartbeats

    @property
    def report(self) -> Report:
        """What this node's heartbeats say."""
        return self._confirmation.own

    def record_heartbeat(self, peer: str, beat: Heartbeat) -> None:
        """Handle a peer's heartbeat."""
        self._confirmation.record(peer, Report(beat.users_revision, beat.users_digest, self._steady_us()))

    def digests(self) -> dict[str, int]:
        """By running node, the `Users.digest` of the users that it accepts."""
        reports = self._confirmation.peers(self._steady_us()) | {
            self._storage.identity.node_id: self.report
        }
        return {node: each.digest for node, each in reports.items()}

    def is_confirmed(self) -> bool:
        """Whether this node may accept its users (rule 61)."""
        now_us = self._steady_us()
        if not self._confirmation.holds(now_us) and self._submit() is not None:
            self._confirmation.renew(electorates_of(self._map()), now_us)
        return self._confirmation.holds(now_us)

    def poll(self, pages: LogReader, commit: int) -> None:
        """Call this once per heartbeat interval, with the commit index of the control partition."""
        present, now_us = self._map(), self._steady_us()
        if commit != self._logged_index:
            with suppress(AllsourceError):  # a peer that is ahead makes this node fetch the revision
                head = self._storage.head(present.control, USERS_STREAM)
                if head is not None and head.index > self._logged_index:
                    self._learn(_record_in(pages.read_stream(_NEWEST, present.control, commit)))
                self._logged_index = commit
        self._report()
        self._confirmation.renew(electorates_of(present), now_us)
        has_news = self._effective.is_pending or not 0 < self._local.record.revision <= self._logged
        if (has_news and not self._why_files_decide()) or self._confirmation.is_behind(now_us):
            self._is_due.set()

    def _report(self) -> None:
        """A file that was written from a later revision proves that the peers' users are outdated, as after
        a restore. That counts only if the cluster can store the file."""
        revision = max(NOT_STORED, self._applied)
        is_new = self._effective.is_pending or not self._applied
        if is_new and not self._confirmation.following_files(self._steady_us()):
            revision = max(revision, self._file.revision)
        self._confirmation.own = Report(revision, self._effective.content.users.digest)

    def _why_files_decide(self) -> str:
        now_us = self._steady_us()
        if nodes := ", ".join(self._confirmation.following_files(now_us)):
            return f"these nodes run the previous release, or have no `auth.users_file`: {nodes}"
        if not self._local.record.revision and self._confirmation.disagreeing(now_us):
            return "the nodes have different users files, and the cluster has stored none yet"
        return ""

    # -- commands

    async def stored(self) -> StoredUsers:
        """The newest users that this node can learn."""
        self._joined()
        with suppress(AllsourceError, TimeoutError):
            async with asyncio.timeout(SPREAD_S / 2):
                await self._watcher.until_file_is_current()  # a command may follow an edit at once
                await self._synchronize()
        return self._describe(self._local.record)

    async def change(self, revision: int, text: str) -> StoredUsers:
        """Replace this revision with a command's text, and wait for the nodes to apply it. A repeated call
        succeeds. Raises `WrongExpectedVersion` if the users have changed, and the errors of an append."""
        if reason := self._why_files_decide():
            raise InvalidRequest(f"the users cannot be changed through a node, because {reason}")
        try:
            content = await asyncio.to_thread(UsersText, text)
        except ConfigFault as fault:
            raise InvalidRequest(str(fault)) from None
        async with self._storing:
            version = await self._fetch()
            record = self._local.record
            if not record.revision:
                raise NoOwner("the cluster has not stored its users yet; retry")
            if record.revision == revision:
                record = await asyncio.to_thread(record.followed_by, content, self._wall_us())
                await self._append(record, version)
            elif record.content.fingerprint != content.fingerprint:
                raise WrongExpectedVersion(USERS_STREAM, revision, record.revision)
        with suppress(TimeoutError):
            async with asyncio.timeout(SPREAD_S):
                while not self._has_spread(record):  # noqa: ASYNC110 (no event covers the lease's end)
                    await asyncio.sleep(_SPREAD_POLL_S)
        return self._describe(record)

    def _has_spread(self, record: UsersRecord) -> bool:
        lagging = self._confirmation.lagging(record.revision, self._steady_us())
        return self._describe(record).in_force and not lagging

    def _describe(self, record: UsersRecord) -> StoredUsers:
        in_force = self._confirmation.is_in_force(record.revision, electorates_of(self._map()))
        return StoredUsers(self._map().cluster_id, record, self._why_files_decide(), in_force)

    # -- applying

    def _learn(self, record: UsersRecord) -> None:
        self._logged = max(self._logged, record.revision)
        self._local = self._local.knowing(record)
        self._is_changed.set()

    async def _apply_forever(self) -> None:
        while await self._is_changed.wait():
            self._is_changed.clear()
            local, file = self._local, self._current_file()
            effective, replaces = await asyncio.to_thread(_prepared, local, file)
            self._watcher.use(effective.content.users, effective.fault)
            self._effective = effective
            if replaces and await self._watcher.replace_file(file.text, local.record.text):
                self._local = self._local.having_written(local.record)
            self._save()
            if local.record.revision != self._applied:
                await asyncio.to_thread(self._publish, local.record)
            self._applied = local.record.revision
            self._report()

    def _current_file(self) -> UsersText:
        if self._file.text != self._watcher.file.text:
            self._file = UsersText(*self._watcher.file)
        return self._file

    def _save(self) -> None:
        """On a full disk, a restarted node learns the revision again from the log or its peers."""
        if self._local is not self._saved:
            with ending_on_failure(self._log), suppress(Unavailable):
                self._storage.put_meta({USERS_KEY: self._local.encode()})
                self._saved = self._local

    # -- storing

    async def _store_forever(self) -> None:
        while await self._is_due.wait():
            try:
                await self._synchronize()
            except TooLarge as error:
                self._log.error("the cluster cannot store the users file", reason=error.message)
                await asyncio.sleep(TOO_LARGE_S)
            except AllsourceError:
                pass  # `poll` asks again
            await asyncio.sleep(RETRY_S)
            self._is_due.clear()

    async def _synchronize(self) -> None:
        """Fetch the newest revision, and store what this node knows beyond it."""
        async with self._storing:
            version = await self._fetch()
            # After the fetch, so that a file which has been replaced cannot follow its successor.
            if self._why_files_decide() or not await self._watcher.is_file_current():
                return
            local, file = self._local, self._current_file()
            try:
                taken, ignored = await asyncio.to_thread(local.taking, file, self._wall_us())
            except ConfigFault:  # `_apply_forever` reports it
                taken, ignored = local, ()
            if taken.record.revision > self._logged:
                await self._append(taken.record, version)
            if taken is not local and file.text != local.record.text:
                self._watcher.has_ignored_entries = bool(ignored)
            if taken is not local:
                self._local = taken.knowing(self._local.record)
                self._is_changed.set()
            if ignored:
                self._log.warning(
                    "the users file has an outdated state of some entries, which is ignored",
                    entries=ignored,
                    hint="change these entries with `allsource users` or `allsource namespaces`",
                )

    async def _fetch(self) -> int:
        """Learn the newest revision in the log, and return the version of its stream."""
        try:
            page = await call(self._joined(), _NEWEST, StreamPage)
        except NotFound:
            self._logged = 0
            return 0
        record = await asyncio.to_thread(_record_in, page)
        self._learn(record)
        self._logged = record.revision  # a forced recovery can lower it
        return page.current_version

    async def _append(self, record: UsersRecord, version: int) -> None:
        event = NewEvent(USERS_TYPE, await asyncio.to_thread(record.encode), encoding=BINARY)
        part = AppendPart(USERS_STREAM, version, pack_events([event], compress=False))
        await call(self._joined(), AppendRequest((part,)), AppendResult)
        self._learn(record)

    def _joined(self) -> SubmitSystem:
        if (submit := self._submit()) is None:
            raise NoOwner("this node has not joined yet")
        return submit


def _record_in(page: StreamPage) -> UsersRecord:
    return UsersRecord.decode(page.events()[0].data)


def _prepared(local: LocalUsers, file: UsersText) -> tuple[Effective, bool]:
    """The users to accept, and whether the record should replace the file."""
    effective = local.effective(file)
    _ = effective.content.users.digest  # computed here, and not on the event loop
    is_settled = local.record.revision and not (effective.is_pending or effective.fault)
    return effective, bool(is_settled) and local.record.supersedes(file)
