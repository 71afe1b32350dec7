"""The report of `allsource restore`: what the new cluster holds and lacks, and what to do next."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from allsource.cli.output import note, say, to_type
from allsource.node.users.record import UsersRecord
from allsource.storage.model.printable import pluralize, printable, ranges
from allsource.storage.model.recovery.restore_deletions import Missing
from allsource.storage.model.recovery.restore_point import RestorePoint
from allsource.storage.model.times import rfc3339

if TYPE_CHECKING:
    from allsource.cli.backup.finding_deletion import FoundDeletion
    from allsource.storage.rocksdb.restoring import Restore, Restored


class OpenSource(NamedTuple):
    """The checkpoints or the backup that a restore reads."""

    restoring: Restore
    highest_generation: int
    """The highest replica number in the restored logs. The new replicas get higher numbers."""
    ignored: Mapping[Path, list[int]]
    """By checkpoint, the partitions that are not used, because `unsafe-recover` had continued them on
    another node."""
    backup_id: str | None = None
    """None for checkpoints."""
    warnings: Sequence[str] = ()
    missing: Sequence[Missing] = ()
    """For each stream, the versions from before the restore point that are not restored."""
    found: FoundDeletion | None = None
    """The deletion that `--before-deletion` has found."""
    users: UsersRecord | None = None
    """The newest users that the checkpoints or the backups have."""


class RestoreReport:
    """The outcome of a finished restore. `done` has a result for each partition, and `obstacles` describes
    the files that must be fixed before the start."""

    def __init__(
        self, source: OpenSource, nodes: Mapping[str, Path], done: Sequence[Restored], obstacles: list[str]
    ) -> None:
        self._source, self._nodes, self._done, self._obstacles = source, nodes, done, obstacles
        self._events = sum(partition.events for partition in done)
        self._omitted = sum(partition.omitted for partition in done)
        self._resumed = sum(partition.resumed for partition in done)
        self._timers = sum(partition.timers for partition in done)
        self._rewound = sorted({group for partition in done for group in partition.rewound})

    def as_json(self) -> dict[str, Any]:
        source, point = self._source, self._source.restoring.point
        return {
            "events": self._events,
            "consistent_cut": not point.no_cut,
            "no_cut_because": point.no_cut or None,
            "omitted_events": self._omitted,
            "resumed_events": self._resumed,
            "rewound_groups": self._rewound,
            "suspended_policies": [policy.as_json() for policy in source.restoring.retention.policies],
            "suspended": source.restoring.retention.suspended,
            "pending_timers": self._timers,
            "missing": [gap._asdict() for gap in source.missing],
            "ignored_replicas": {str(path): numbers for path, numbers in source.ignored.items()},
            "before_start": self._obstacles,
            "nodes": {node_id: str(path) for node_id, path in self._nodes.items()},
            "partitions": [partition._asdict() for partition in self._done],
            **(
                {}
                if source.backup_id is None
                else {"backup": source.backup_id, "warnings": source.warnings}
            ),
            **({"before_deletion": _deletion_json(source.found)} if source.found else {}),
        }

    def show(self, file: Path, *, is_partial: bool, is_one_host: bool, undelete: bool) -> None:
        """Print the report. `file` is the new cluster's config file. With `is_partial`, only some nodes
        were restored. With `is_one_host`, all nodes of the file run on one machine."""
        for text in (*self._contents(is_partial=is_partial, undelete=undelete), *self._after_start(file)):
            say(text)
        if self._obstacles:
            note(
                "\n  ".join(
                    ["warning: fix these files before you start the new cluster:", *self._obstacles]
                )
            )
        when = "when all nodes are restored, " if is_partial else ""
        if is_one_host:
            say(f"{when}start the new cluster: {to_type('launch', file)}")
        else:
            say(f"{when}start each node on its machine: {to_type('node', file, '--id', 'NODE')}")

    def _contents(self, *, is_partial: bool, undelete: bool) -> Iterator[str]:
        source = self._source
        if found := source.found:
            yield printable(f"{found.deletion.describe(found.stream)}; the restore ends just before that")
        for removed in source.missing:
            yield printable(f"missing in {removed.stream}: {_versions(removed, undelete=undelete)}")
        yield (
            f"restored {pluralize(len(self._done), 'partition')} with {pluralize(self._events, 'position')}"
            " (events, including deleted ones and system records) into"
            f" {', '.join(map(str, self._nodes.values()))}"
        )
        if self._resumed:
            written = pluralize(self._resumed, "position")
            yield f"resumed an interrupted restore, which had written {written}"
        if source.backup_id is not None:
            others = f"; restore the other nodes with --backup {source.backup_id}" if is_partial else ""
            yield f"from backup {source.backup_id}{others}"
        yield from _guarantee(
            source.restoring.point, self._omitted, self._rewound, is_backup=source.backup_id is not None
        )
        for path, numbers in source.ignored.items():
            yield f"ignored in {path}: partition {ranges(numbers)}, whose log `unsafe-recover` had given up"
        if source.missing:
            yield (
                "the versions listed above were scavenged before the backup copied them; an older"
                " backup may hold some of them"
                if undelete
                else "the versions listed above were deleted later, under a retention policy, and stay"
                " deleted; --undelete brings back those that the backup holds"
            )

    def _after_start(self, file: Path) -> Iterator[str]:
        if suspended := self._source.restoring.retention.policies:
            yield "these retention policies are suspended, and delete nothing:"
            yield from (f"  {policy.describe()}" for policy in suspended)
        if self._timers:
            yield f"{pluralize(self._timers, 'timer is', 'timers are')} pending, also if cancelled since"
        if self._timers or self._source.restoring.retention.suspended:
            resume = to_type("retention", "resume", "--config", file)
            yield f"no timer fires and no event expires until you run `{resume}`"


def _deletion_json(found: FoundDeletion) -> dict[str, str]:
    deleted_at = rfc3339(found.deletion.timestamp_us)
    return {"stream": found.stream, "operation": found.deletion.operation, "deleted_at": deleted_at}


def _versions(missing: Missing, *, undelete: bool) -> str:
    """The missing versions as text, such as `versions 1-4, 7 (erased)`."""
    spans = [(missing.deleted, "")] if missing.deleted else []
    # A restore with --undelete stores scavenged versions as erased placeholders (rule 128).
    spans += [(span, " (scavenged)" if undelete else " (erased)") for span in missing.erased]
    listed = [f"{low}{how}" if low == high else f"{low}-{high}{how}" for (low, high), how in spans]
    is_one = len(spans) == 1 and all(low == high for (low, high), _ in spans)
    return f"version{'' if is_one else 's'} {', '.join(listed)}"


def _guarantee(
    point: RestorePoint, omitted: int, rewound: Sequence[str], *, is_backup: bool
) -> Iterator[str]:
    """What the user can rely on, line by line. `point.no_cut` says why the point is not a consistent cut,
    and is empty if it is one. `point.horizon_us` is the time to which consumer groups are rewound."""
    if not point.no_cut:
        yield "consistent cut: all partitions and consumer groups are restored to the same instant"
        if omitted:
            yield f"left out: {pluralize(omitted, 'position')} after the cut; --all-events includes all"
        return
    # A backup has a cut, so only a chosen time ends its logs elsewhere.
    yield f"{'point in time' if is_backup else 'no consistent cut'}: {point.no_cut}"
    if point.horizon_us is None:
        yield "the checkpoints show no writes while they were taken; consumer groups keep their positions"
        return
    yield (
        "an event that is dated after its causes is restored only with them"
        if is_backup
        else "the partitions end at different times, so an event may be there without the event that"
        " caused it"
    )
    if rewound:
        yield (
            f"consumer groups rewound to {rfc3339(point.horizon_us)}, which handle some events again:"
            f" {', '.join(rewound)}"
        )
