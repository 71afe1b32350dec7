"""Removes the snapshots that a newer one has superseded (rule 161), in every kind of store.

An `Aggregate` reads only the last event of a snapshot stream. The `eventsourcing` library can load any past
version from its snapshot, so its streams keep all of them.

An engine notices a new snapshot by its stream's name. A *sweep* finds those that no engine has noticed, as
before an upgrade or a crash. It lists only the usual names, so that it costs nothing without snapshots.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from itertools import batched

from allsource.storage.concurrency.tasks import gather_all
from allsource.storage.engine import Engine, events
from allsource.storage.model.answers import Removals, StreamInfo
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.deletion.deletions import expiry, supersession
from allsource.storage.model.deletion.snapshots import Source, source_of
from allsource.storage.model.errors import AllsourceError, NotFound, StreamDeleted, WrongExpectedVersion
from allsource.storage.model.events import new_event_id
from allsource.storage.model.reads.pages import ReadStream, StreamPage
from allsource.storage.model.stream_names.snapshots import keeps_only_newest

TRIES = 20
"""How often a node looks for a snapshot that it has accepted, before it leaves that to a sweep."""
_AT_ONCE = 16


async def remove_superseded(engine: Engine, stream: str) -> int:
    """Delete all before a stream's last event, if that is a snapshot. Returns the stream's version, or 0 if
    it is not found. Raises the errors of the engine."""
    with suppress(NotFound, StreamDeleted, WrongExpectedVersion):
        page: StreamPage = await engine.submit(ReadStream(stream, limit=1, forward=False))
        for newest in page.events() if keeps_only_newest(stream) else ():
            if page.info().first_version < newest.version and (source := source_of(newest)):
                command = expiry if await _has_outdated(engine, stream, source) else supersession
                request = deletion_request(
                    command(stream, newest.version), new_event_id(), engine.partition_count
                )
                # It must not advance the partition's time, or an import could not keep its events' times.
                await engine.submit(request._replace(timestamp_us=newest.timestamp_us))
        return page.current_version
    return 0


async def _has_outdated(engine: Engine, stream: str, newest: Source) -> bool:
    """Whether an earlier snapshot may hold removed data. A load can store one after a scavenge."""
    if newest.removals != Removals():
        async with aclosing(events(engine, ReadStream(stream, limit=_AT_ONCE))) as snapshots:
            async for each in snapshots:
                if source_of(each) != newest:
                    return True
    return False


async def sweep(engine: Engine, infos: AsyncIterator[StreamInfo]) -> None:
    """`remove_superseded` for those of the listed streams that need it."""
    async for info in infos:
        if info.first_version < info.current_version and keeps_only_newest(info.stream):
            await remove_superseded(engine, info.stream)


class NewSnapshots:
    """The snapshots that a node has accepted as a leader. They may not be committed yet."""

    def __init__(self) -> None:
        self.pending: dict[str, tuple[int, int]] = {}
        """By stream, the version, and the tries that are left."""
        self.needs_sweep = False
        """Whether one was given up. The caller resets it."""

    def note(self, stream: str, version: int) -> None:
        """Note an append to a stream whose name has `snapshots.USUAL` in it."""
        if version > 1 and keeps_only_newest(stream):
            self.pending[stream] = version, TRIES

    async def remove_superseded(self, engine: Engine) -> None:
        """Try each pending stream once. The failure of one does not concern the others."""
        due, self.pending = self.pending, {}

        async def attempt(stream: str) -> None:
            version, tries = due[stream]
            with suppress(AllsourceError):
                if await remove_superseded(engine, stream) >= version:
                    return
            if tries > 1:
                self.pending.setdefault(stream, (version, tries - 1))
            else:
                self.needs_sweep = True

        for streams in batched(due, _AT_ONCE, strict=False):
            await gather_all(map(attempt, streams))
