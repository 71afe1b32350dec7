"""Asks the cluster what no backup can know, and makes the import's checks before anything is deleted."""

from collections import deque
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from allsource.cli.event_text.records import Place, Record
from allsource.cli.extract.files import ExtractedStream
from allsource.cli.transfer.destination import Destination, StreamMismatch
from allsource.cli.transfer.export_format.lines import Stored, lines_of
from allsource.cli.transfer.importer.known_deletions import KnownDeletions
from allsource.cli.transfer.quotas import quotas_in
from allsource.cli.transfer.records import DeletionRecord, DeletionRecords, read_timer_record
from allsource.cli.transfer.stream_state.erasures import Erasures, NamedErasures
from allsource.cli.transfer.stream_state.later_lines import LaterLines
from allsource.client import (
    AccessDenied,
    Client,
    Event,
    InvalidRequest,
    Mark,
    NewEvent,
    NotFound,
    PendingTimer,
    QuotaExceeded,
    StoredBatch,
    StreamDeleted,
    WrongExpectedVersion,
)
from allsource.cluster.protocol.requests import TimersPage
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import DeletionState
from allsource.storage.model.deletion.retention import Policies, StoredPolicies
from allsource.storage.model.expected import NEVER_MET
from allsource.storage.model.partition import POLICY_STREAM, tag_of


class _AfterDeletion(Destination):
    """The cluster as the import of the events will see it. By then, a new deletion has superseded each
    truncation, whose record repeats the earlier erasures. Their own records stay (rule 114)."""

    async def records(self, partition: int, first: int = 1, until_us: int = NUMBER_MAX) -> DeletionRecords:
        found = await super().records(partition, first, until_us)
        records = [
            each if each.state.by_user is None else each._replace(state=replace(each.state, erased=()))
            for each in found.records
        ]
        return found._replace(records=records)


class LivePartition:
    """One partition of the running cluster. With `unverified`, the user accepts data that an erasure may
    cover. Call `load` first."""

    def __init__(self, client: Client, partitions: int, named: NamedErasures, *, unverified: bool) -> None:
        self.cluster = _AfterDeletion(client, partitions)
        self._later = LaterLines(notes_events=True)
        self.deletions = KnownDeletions(self.cluster, self._later, named, by_version=True)
        self._erasures = Erasures(self.cluster, named)
        self._unverified = unverified
        self._emptied: dict[str, DeletionState] = {}

    async def load(self, partition: int) -> None:
        await self.deletions.refresh(partition)

    async def expiries(self, partition: int, since_us: int) -> list[DeletionRecord]:
        """Each stream's last record before that time and its newest, if retention has written them."""
        before = await self.cluster.records(partition, until_us=since_us - 1)
        now = await self.cluster.records(partition)
        return [each for each in (*before.records, *now.records) if each.state.by_retention]

    def note_end(self, last: Event, version: int, originals_until: int) -> None:
        """Note a stream's last extracted event, and the version at which it will be deleted."""
        self.deletions.originals_until[last.stream] = originals_until
        deque(self._later.noting([Record(lines_of(StoredBatch.of_events([last])), Place(0))]))
        self._emptied[last.stream] = DeletionState(version + 1, deleted_at=version)

    async def check_event(self, event: Event) -> None:
        """After `note_end`, raise `InvalidRequest` if `import --undelete` would stop at this event."""
        row = Stored(event.stream, event.version, NewEvent.again(event), labels=event.labels)
        try:
            state = self._emptied[event.stream]
            await self.deletions.checked_for_erasure(row, state, unverified=self._unverified)
        except StreamMismatch:
            which = f"version {event.version} of stream {event.stream!r}"
            if event.labels and event.version <= await self._erasures.missed_by_label(event.stream):
                raise InvalidRequest(
                    f"an erasure by label may have missed {which}. Pass --erased-label for each label that"
                    " was erased since the deletion, and its events return erased. With"
                    " --undelete-unverified instead, they are readable until you repeat the erasures"
                ) from None
            raise InvalidRequest(
                f"an erased event may be a copy of {which}. To bring back all such events, pass"
                " --undelete-unverified, and repeat your erasures after `undelete`"
            ) from None

    async def may_be_erased(self, timer: PendingTimer, last_deleted: int) -> bool:
        """Whether an erasure would have removed this timer, had a deletion not cancelled it first."""
        if self.deletions.erased_in(timer.stream).blanks_all(1, last_deleted):
            return True
        if self._erasures.named.covering(timer.labels):
            return True
        if self._unverified or not timer.labels:
            return False
        return last_deleted <= await self._erasures.missed_by_label(timer.stream)

    async def timers(self, stream: str) -> TimersPage:
        """The stream's pending timers, and what it remembers of the others."""
        cluster = self.cluster
        return await cluster.retrying(read_timer_record, cluster.client, stream, cluster.partitions)


async def policies_since(client: Client, since_us: int) -> list[Policies]:
    """The retention policies in effect at that time, and after each later change. A user who may not read
    them sees none."""
    history: list[Policies] = [()]
    with suppress(NotFound, AccessDenied):
        async for event in client.stream(POLICY_STREAM):
            if event.timestamp_us < since_us:
                history.clear()
            history.append(StoredPolicies.of(event).in_effect)
    return history


def check_quota(view: Mapping[str, Any], streams: Collection[str], size: int = 0) -> None:
    """Raise `InvalidRequest` if a quota could stop the import of `size` bytes by the user who sees this
    status."""
    for quota in quotas_in(view) if size else ():
        if any(map(quota.covers, streams)) and (shortage := quota.shortage(size)):
            raise InvalidRequest(f"nothing was changed, because {shortage}")
    if view.get("tag_bytes") and any(map(tag_of, streams)):
        raise InvalidRequest("the quota `tag_bytes` could stop the import. Use a user who has none")


async def check_rights(cluster: Destination, name: str, stream: ExtractedStream) -> None:
    """Raise `AccessDenied` unless the user may import into the stream, and delete what it holds."""
    client, probe = cluster.client, NewEvent.json("Probe", 0)
    marks = [Mark(f"{await cluster.mark_prefix()}import:probe", 1, 0)]
    with suppress(WrongExpectedVersion, StreamDeleted, QuotaExceeded):
        await cluster.retrying(client.append, name, probe, NEVER_MET, marks=marks)
    if stream.has_content:
        with suppress(WrongExpectedVersion, StreamDeleted):
            await cluster.retrying(client.delete, name, expected_version=NEVER_MET)
