"""Chooses the backup that a restore reads, and the point to which it returns.

A point in time relies on timestamps. If a leader's clock showed 13:00 at 11:00, a restore until 12:00 omits
the events of 11:00. Both choices therefore look for evidence of a clock that was ahead.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

from allsource.cli.backup.archive import Archive
from allsource.cli.backup.finding_deletion import FoundDeletion, find_deletion
from allsource.cli.backup.manifest import Manifest, Segment, periods_in
from allsource.cli.backup.restored_log import TRY_ANOTHER, RestoredLog
from allsource.cli.backup.verdicts import Verdicts
from allsource.storage.model.errors import Corrupt, InvalidRequest
from allsource.storage.model.recovery.restore_point import MARGIN_US, PeriodAhead, RestorePoint
from allsource.storage.model.times import rfc3339

_SKEW_US_MAX = 60_000_000
"""A record that is dated this much after its backup shows that a clock was wrong."""


class Choice(NamedTuple):
    """A backup, and the time up to which it is restored; None for all of it."""

    manifest: Manifest
    until_us: int | None
    found: FoundDeletion | None = None
    """With `--before-deletion`, the deletion that the restore undoes."""
    warning: str | None = None
    """Why an older backup that seems to reach that time is not used."""


def choose_backup(archive: Archive, ids: list[str], until_us: int | None) -> Choice:
    """The oldest backup that reaches `until_us`, because the least of it was scavenged; otherwise the
    newest."""
    chosen: Manifest | None = None
    warning = None
    if until_us is not None:
        for manifest in _intact_manifests(archive, ids):
            if chosen and _may_be_dated_ahead(chosen, manifest):
                warning = warning or (
                    f"backup {chosen.id} is not used, because a clock went back after it. If its time was"
                    f" right, pass --backup {chosen.id}, which may have data that was scavenged later"
                )
                chosen = None
            if not chosen and _reaches(manifest, until_us):
                chosen = manifest
    return Choice(chosen or _required_manifest(archive, ids[-1]), until_us, warning=warning)


def choose_before_deletion(archive: Archive, ids: list[str], stream: str) -> Choice:
    """The backup and the time that undo a user's newest deletion from a stream (rule 130)."""
    *older, newest = ids
    manifests = [*_intact_manifests(archive, older), _required_manifest(archive, newest)]
    found = find_deletion(archive, manifests, stream)
    return Choice(found.manifest, found.deletion.timestamp_us - 1, found)


def avoiding_damage(archive: Archive, ids: list[str], choose: Callable[[list[str]], Choice]) -> Choice:
    """What `choose` selects among `ids`. If that needs a file that `verify` has found damaged, a newer
    backup with the same point replaces it. Raises `Corrupt` if there is none."""
    first, damaged = choose(ids), set[str]()
    try:
        with suppress(OSError):  # the restore checks each file anyway, but possibly hours later
            damaged = Verdicts(archive.store).damaged
            for segment in needed_segments(first.manifest, first.until_us):
                if segment.name in damaged:
                    archive.entries(segment)  # it may have been repaired
        return first
    except Corrupt as error:
        fault = error.message
    newer = [
        manifest.id
        for manifest in _intact_manifests(archive, ids[ids.index(first.manifest.id) + 1 :])
        if damaged.isdisjoint(segment.name for segment in needed_segments(manifest, first.until_us))
    ]
    with suppress(InvalidRequest):  # they lack the deletion
        if newer and (other := choose(newer)).until_us == first.until_us:
            warning = f"backup {first.manifest.id} is not used, because {fault}"
            return other._replace(warning="; ".join(filter(None, (warning, other.warning))))
    raise Corrupt(f"{fault}; {TRY_ANOTHER}")


def needed_segments(manifest: Manifest, until_us: int | None) -> list[Segment]:
    """A restore needs a segment unless the previous one already ends after `until_us`."""
    return [
        segment
        for log in manifest.logs
        for number, segment in enumerate(log)
        if until_us is None or number == 0 or log[number - 1].end.timestamp_us <= until_us
    ]


def _intact_manifests(archive: Archive, ids: list[str]) -> Iterator[Manifest]:
    for backup_id in ids:
        with suppress(Corrupt):
            yield archive.manifest(backup_id)


def _required_manifest(archive: Archive, backup_id: str) -> Manifest:
    try:
        return archive.manifest(backup_id)
    except Corrupt as error:
        raise Corrupt(f"{error.message}; {TRY_ANOTHER}") from None


def _reaches(manifest: Manifest, until_us: int) -> bool:
    """Both the logs and the backup's own time must be later, since either clock can be ahead."""
    newest_us = max(manifest.end(partition).timestamp_us for partition in range(len(manifest.logs)))
    return min(newest_us, manifest.taken_us) > until_us


def _may_be_dated_ahead(earlier: Manifest, later: Manifest) -> bool:
    """Whether the earlier backup's time may be too late: a clock has since shown an earlier time."""
    return earlier.taken_us > later.taken_us or any(
        period.clock_us < earlier.taken_us
        for earlier_log, later_log in zip(earlier.logs, later.logs, strict=False)
        for period in periods_in(later_log) - periods_in(earlier_log)
    )


def choose_point(
    choice: Choice, logs: list[RestoredLog], warn: Callable[[str], None], *, rewind_groups: bool | None
) -> RestorePoint:
    """The point at which `logs` end. Unless that is the backup's own cut, consumer groups are rewound by a
    margin. `rewind_groups` says whether a wrong clock rewinds them further, and is None if the user has not
    decided. Raises `InvalidRequest`."""
    manifest, until_us = choice.manifest, choice.until_us
    point = RestorePoint(tuple(log.last_index for log in logs))
    if until_us is None:
        return point
    is_whole_backup = all(log.end.index == manifest.end(log.partition).index for log in logs)
    if not is_whole_backup:
        no_cut = f"each partition ends at {rfc3339(until_us)} by its own timestamps"
        complete_us = until_us
        if rewind_groups is not False and (wrong := _find_wrong_clock(logs, until_us, manifest.taken_us)):
            if rewind_groups is None:  # the user decides, because rewound groups can repeat deleted outputs
                problem = f"{wrong.problem}; {choice.warning}" if choice.warning else wrong.problem
                raise InvalidRequest(
                    f"{problem}. Restore a whole backup, or pass --rewind-groups so that consumer groups"
                    " write their outputs again. If no group stored outputs in that period, pass"
                    " --no-rewind-groups"
                )
            warn(f"{wrong.problem}. Consumer groups are rewound to before that")
            complete_us = wrong.complete_us
        point = RestorePoint(point.ends, no_cut, horizon_us=max(0, complete_us - MARGIN_US))
    has_empty_log = 0 in point.ends
    has_events = choice.found is not None or any(log.end.next_position > 1 for log in logs)
    if has_empty_log or not has_events:
        raise InvalidRequest(f"the backup begins after {rfc3339(until_us)}; pass a later time")
    if is_whole_backup and until_us > manifest.taken_us and not choice.found:
        raise InvalidRequest(
            f"backup {manifest.id} was taken at {manifest.taken}, so it lacks the events from then until"
            f" {rfc3339(until_us)}. Nothing was written. Take a backup now if the old cluster still runs,"
            " or leave out --until to restore all of this one"
        )
    return point


class _WrongClock(NamedTuple):
    problem: str
    complete_us: int
    """The time up to which the restore omits nothing."""


def _find_wrong_clock(logs: list[RestoredLog], until_us: int, taken_us: int) -> _WrongClock | None:
    """Look for a clock that may have dated earlier events after `until_us`."""
    complete_us, findings = until_us, dict[int, str]()
    for log in logs:
        for clock_us, log_us in _periods_ahead(log, until_us, taken_us):
            complete_us = min(complete_us, log.end.timestamp_us, clock_us)
            finding = f"at {rfc3339(clock_us)}, partition {log.partition} had reached {rfc3339(log_us)}"
            # Keep one finding per minute, because one jump of a clock can affect all partitions.
            findings.setdefault(clock_us // _SKEW_US_MAX, finding)
    if not findings:
        return None
    problem = (
        f"a clock was wrong, so the restore may lack events that were written before"
        f" {rfc3339(until_us)}: {'; '.join(findings.values())}"
    )
    return _WrongClock(problem, complete_us)


def _periods_ahead(log: RestoredLog, until_us: int, taken_us: int) -> list[PeriodAhead]:
    """Evidence that the first omitted entry was written earlier than its timestamp says."""
    later = [segment for segment in log.all_segments if segment.end.timestamp_us > until_us]
    if not later:
        return []
    periods = [period for segment in later for period in segment.ahead if period.log_us > until_us]
    # A manifest may lack the periods, but an entry that is dated later than the backup copied it is
    # evidence too. A segment's `cut` has the time of that copy.
    first = later[0]
    copied_us = min(taken_us, first.cut.timestamp_us) if first.cut else taken_us
    plausible_until_us = copied_us + _SKEW_US_MAX
    if not periods and first.end.timestamp_us <= plausible_until_us:
        return []
    omitted_us = next(entry.timestamp_us for entry in log.read(first) if entry.timestamp_us > until_us)
    if omitted_us > plausible_until_us:
        periods.append(PeriodAhead(clock_us=copied_us, log_us=omitted_us))
    return [period for period in periods if period.clock_us < omitted_us]
