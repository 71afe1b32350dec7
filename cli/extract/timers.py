"""Chooses the timers that return with a stream, from its timer records before each deletion and now."""

from collections.abc import Iterable
from typing import NamedTuple

from allsource.cli.extract.backed_up import Undo
from allsource.cli.extract.files import TIMERS, UNCERTAIN
from allsource.cli.extract.live import LivePartition
from allsource.cli.extract.report import Report
from allsource.client import PendingTimer
from allsource.cluster.protocol.requests import RememberedTimers, TimersPage
from allsource.storage.model.timer_state.timer_history import name_key_in
from allsource.storage.model.timer_state.timer_records import key_of, listed
from allsource.storage.model.timers import FIRED_MAX


class Returning(NamedTuple):
    listed: list[PendingTimer]
    """The pending timers, and then those that the deletions have cancelled."""
    uncertain: set[str]
    """The names that an append after the deletion may have cancelled or replaced. The log does not say."""
    fired: tuple[bytes, ...]
    """The keys of the other names whose newest timer has fired."""


async def returning_timers(
    name: str,
    undo: Undo,
    live: LivePartition,
    now: TimersPage,
    pending: Iterable[PendingTimer],
    version: int,
    report: Report,
) -> Returning:
    """`version` is the stream's current one. Warns of each timer that does not return by default."""
    if None in undo.timers.values():
        report.warn(name, "its deletion may have cancelled timers that no backup holds")
    records = {deletion: record for deletion, record in undo.timers.items() if record is not None}
    newest = {
        each.name: (each, by) for by, record in records.items() for each in listed(name, record.pending)
    }
    found, uncertain = {timer.name: timer for timer in pending}, set()
    revision = max((each.edition.revision for each in now.fired), default=0)
    for timer, deletion in newest.values():
        if await live.may_be_erased(timer, deletion.first_version - 1):
            report.warn(name, "leaving out a timer that an erasure may cover")
        elif timer.name in found:
            report.warn(name, "leaving out timer {!r}, which was set again", timer.name)
        else:
            found[timer.name] = timer
            if version >= deletion.first_version or revision > deletion.timer_revision + 1:
                uncertain.add(timer.name)
                report.warn(
                    name,
                    "an append after the deletion may have ended timer {!r}. To set it again, move its line"
                    f" from {UNCERTAIN} to {TIMERS}",
                    timer.name,
                )
    fired = _fired([*(RememberedTimers.of(record, 0) for record in records.values()), *now.fired])
    returning = {key_of(each) for each in found.keys() - uncertain}
    keys = tuple(key for key in fired if key not in returning)
    return Returning(list(found.values()), uncertain, keys[-FIRED_MAX:])


def _fired(records: Iterable[RememberedTimers]) -> list[bytes]:
    """The keys of the names that have fired in one of these successive records, and were not set again."""
    fired: list[bytes] = []
    for record in records:
        again = {*record.keys, *map(name_key_in, record.ended)}
        fired = [*(key for key in fired if key not in again), *record.keys]
    return fired
