"""`allsource restore`: creates a new cluster from a backup or the checkpoints of an old one."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from uuid import uuid4

import click
from rich.console import Console
from rich.progress import track

from allsource.cli.backup.archive import Archive
from allsource.cli.backup.command import microseconds_of
from allsource.cli.backup.manifest import BACKUPS, UNFINISHED
from allsource.cli.backup.stores import S3
from allsource.cli.config_file import EXISTING_FILE, SEARCH_ORDER, given_or_default
from allsource.cli.numbers import ranges
from allsource.cli.options import (
    json_option,
)
from allsource.cli.output import display_path, echo_json, note, say, to_type
from allsource.cli.preflight import reject_leaving_a_volume
from allsource.cli.transfer.progress import ProgressLine
from allsource.cluster.membership.changes import founding_map
from allsource.cluster.membership.recovery import highest_generation, offset_above, restored
from allsource.config.document import ConfigFault
from allsource.config.load import load_settings
from allsource.config.schema import Settings
from allsource.config.values import file_of
from allsource.node.admission.file import read_users
from allsource.storage.files.format import Format
from allsource.storage.model.forced import GENERATION_OFFSET
from allsource.storage.model.printable import pluralize, printable
from allsource.storage.model.restore_deletions import Missing
from allsource.storage.model.restore_point import RestorePoint
from allsource.storage.model.times import rfc3339
from allsource.storage.platform import require_rocksdb


class _Source(click.Path):
    """A directory, or an S3 URL, which stays a string."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return value if str(value).startswith(S3) else super().convert(value, param, ctx)


@click.command()
@click.argument(
    "checkpoints",
    nargs=-1,
    required=True,
    metavar="DEST | CHECKPOINTS...",
    type=_Source(exists=True, file_okay=False, path_type=Path),
)
@click.option(
    "--config",
    "--into",
    "file",
    type=EXISTING_FILE,
    callback=given_or_default,
    help=f"The config file of the new cluster; by default {SEARCH_ORDER}.",
)
@click.option(
    "--id",
    "wanted",
    multiple=True,
    metavar="ID",
    help="Restore only the data directories of this entry's nodes; repeatable. If the nodes run on separate"
    " machines, run the command on each one with the same backup or checkpoints.",
)
@click.option("--backup", "backup_id", metavar="ID", help="Restore this backup in DEST, not the newest.")
@click.option(
    "--until",
    "until_us",
    metavar="TIME",
    callback=microseconds_of,
    help="Restore only what a backup in DEST holds up to this time, such as 2026-01-31T12:00:00Z.",
)
@click.option(
    "--undelete",
    is_flag=True,
    help="With --until or --backup, bring back events that a user or retention deleted or erased later.",
)
@click.option(
    "--revive-timers",
    is_flag=True,
    help="With --until, accept pending timers whose cancellation may have been scavenged.",
)
@click.option(
    "--all-events",
    is_flag=True,
    help="Also restore the checkpoints' events after the consistent cut. The partitions then end at"
    " different times.",
)
@json_option()
def restore(
    checkpoints: tuple[Path | str, ...],
    file: Path,
    wanted: tuple[str, ...],
    backup_id: str | None,
    until_us: int | None,
    undelete: bool,
    revive_timers: bool,
    all_events: bool,
    as_json: bool,
) -> int:
    """Restore a backup or checkpoints into a new cluster.

    DEST is a directory or s3:// URL that `allsource backup` wrote to. The result is the old cluster at the
    instant of its newest backup, or at the time --until.

    Or pass one checkpoint per node of the old cluster. The result is the old cluster at one instant, with
    everything that was acknowledged before `allsource checkpoint` began, at the same versions and
    positions. If the checkpoints have no such consistent cut, each partition gets its longest log, and
    consumer groups are rewound to before the oldest checkpoint. The command reports which case applies.

    Retention policies are suspended until `allsource retention resume`. Events that retention deleted after
    the restored point stay deleted unless you pass --undelete. The command lists the missing versions.

    The new data directories must be empty or missing. The new cluster has its own id and the nodes of its
    config file. The number of nodes can change; the number of partitions cannot. To keep using
    certificates, users and tokens, keep `cluster_name` and set a new `cluster_id`. Then start the cluster.

    If the command is interrupted, run it again: it resumes if the input and the config file are the same.
    """
    require_rocksdb()
    from allsource.cli.backup.restoring import BackupRestore
    from allsource.storage.rocksdb.restoring import Place, Restore, Restoring

    archive = _archive_in(checkpoints)
    if archive is None and (backup_id is not None or until_us is not None or undelete):
        raise click.UsageError(
            "--backup, --until and --undelete need a DEST that `allsource backup` wrote to"
        )
    if revive_timers and until_us is None:
        raise click.UsageError("--revive-timers applies only with --until")
    if archive is not None and all_events:
        raise click.UsageError("--all-events applies only to checkpoints; a backup ends at its cut")
    settings = load_settings(file)
    known = [node.id for node in settings.nodes]
    if unknown := sorted(set(wanted) - set(known)):
        raise click.UsageError(f"{file} has no node {unknown[0]!r}; it has {', '.join(known)}")
    places = [
        Place(node.id, node.data_dir)
        for node in settings.nodes
        if not wanted or node.id in wanted or node.machine in wanted
    ]
    reject_leaving_a_volume(settings, [settings.node(place.node_id) for place in places])
    ignored: dict[Path, list[int]] = {}
    warnings: list[str] = []
    missing: list[Missing] = []
    restoring: Restore
    with ExitStack() as undo:
        if archive is None:
            restoring = undo.enter_context(Restoring(list(map(Path, checkpoints)), all_events=all_events))
            highest, ignored = highest_generation(restoring.logs()), restoring.ignored
        else:
            line = ProgressLine("restored", "positions")
            undo.callback(line.end)
            restoring = BackupRestore(
                archive,
                backup_id=backup_id,
                until_us=until_us,
                undelete=undelete,
                revive_timers=revive_timers,
                progress=line.passed,
            )
            highest, warnings, backup_id = restoring.highest_copy, restoring.warnings, restoring.manifest.id
            missing = restoring.missing
        _check(settings, file, restoring.source, "checkpoints" if archive is None else "backups")
        for warning in warnings:
            note(f"warning: {warning}")
        founding, offset = founding_map(settings), offset_above(highest)
        voters, meta = restored(founding, offset).replicas, {GENERATION_OFFSET: b"%d" % offset}
        try:
            done = list(
                track(
                    restoring.run(places, settings.cluster_id, founding.replicas, voters=voters, meta=meta),
                    "restoring",
                    settings.partitions,
                    console=Console(stderr=True),
                    disable=archive is not None or not sys.stderr.isatty(),
                    transient=True,
                )
            )
        except (OSError, KeyboardInterrupt):
            same = "" if archive is None else f" with --backup {backup_id}"
            note(f"allsource: the restore is unfinished; run the command again{same} to resume it")
            raise
    events, point = sum(part.events for part in done), restoring.point
    omitted, resumed = sum(part.omitted for part in done), sum(part.resumed for part in done)
    rewound = sorted({group for part in done for group in part.rewound})
    suspended, timers = restoring.retention.policies, sum(part.timers for part in done)
    obstacles = list(_missing_prerequisites(settings, file, [place.node_id for place in places]))
    if as_json:
        echo_json(
            {
                "cluster_id": settings.cluster_id,
                "events": events,
                "consistent_cut": not point.no_cut,
                "no_cut_because": point.no_cut or None,
                "omitted_events": omitted,
                "resumed_events": resumed,
                "rewound_groups": rewound,
                "suspended_policies": [policy.as_json() for policy in suspended],
                "pending_timers": timers,
                "missing": [gap._asdict() for gap in missing],
                "ignored_replicas": {str(path): numbers for path, numbers in ignored.items()},
                "before_start": obstacles,
                "nodes": {place.node_id: str(place.path) for place in places},
                "partitions": [part._asdict() for part in done],
                **({} if archive is None else {"backup": backup_id, "warnings": warnings}),
            }
        )
    else:
        for removed in missing:
            say(printable(f"missing in {removed.stream}: {_versions(removed)}"))
        say(
            f"restored {pluralize(len(done), 'partition')} with {pluralize(events, 'position')} (events,"
            " including deleted ones and system records) into"
            f" {', '.join(str(p.path) for p in places)}"
        )
        if resumed:
            say(f"resumed an interrupted restore, which had written {pluralize(resumed, 'position')}")
        if archive is not None:
            others = f"; restore the other nodes with --backup {backup_id}" if wanted else ""
            say(f"from backup {backup_id}{others}")
        for text in _guarantee(point, omitted, rewound):
            say(text)
        for path, numbers in ignored.items():
            say(f"ignored in {path}: partition {ranges(numbers)}, whose log `unsafe-recover` had given up")
        if missing:
            say(
                "the versions listed above were scavenged before the backup copied them; an older"
                " backup may hold some of them"
                if undelete
                else "the versions listed above were deleted later, under a retention policy, and stay"
                " deleted; --undelete brings back those that the backup holds"
            )
        if suspended:
            say("these retention policies are suspended, and delete nothing:")
            for policy in suspended:
                say(f"  {policy.describe()}")
            say(
                f"after the start, review them and run `{to_type('retention', 'resume', '--config', file)}`"
            )
        if timers:
            say(
                f"{pluralize(timers, 'timer is', 'timers are')} pending; the overdue ones fire as soon"
                " as the new cluster starts"
            )
        if obstacles:
            note("\n  ".join(["warning: fix these files before you start the new cluster:", *obstacles]))
        say(f"start the new cluster: {to_type('launch', file)}")
    return 0


def _archive_in(sources: Sequence[Path | str]) -> Archive | None:
    """The destination of backups that the arguments name; None if they name checkpoints."""
    for source in sources:
        if isinstance(source, str) or (
            not (source / "FORMAT").exists()
            and any((source / name).is_dir() for name in (BACKUPS, UNFINISHED))
        ):
            if len(sources) > 1:
                raise click.UsageError(f"{source} holds backups of a whole cluster; pass it alone")
            return Archive(str(source))
    return None


def _versions(missing: Missing) -> str:
    spans = [(missing.deleted, "")] if missing.deleted else []
    spans += [(span, " (erased)") for span in missing.erased]
    listed = [f"{low}{how}" if low == high else f"{low}-{high}{how}" for (low, high), how in spans]
    is_one = len(spans) == 1 and spans[0][0][0] == spans[0][0][1]
    return f"version{'' if is_one else 's'} {', '.join(listed)}"


def _guarantee(point: RestorePoint, omitted: int, rewound: Sequence[str]) -> Iterator[str]:
    """What the user can rely on, line by line."""
    if not point.no_cut:
        yield "consistent cut: all partitions and consumer groups are restored to the same instant"
        if omitted:
            yield f"left out: {pluralize(omitted, 'position')} after the cut; --all-events includes all"
        return
    yield f"no consistent cut: {point.no_cut}"
    if point.horizon_us is None:
        yield "the checkpoints show no writes while they were taken; consumer groups keep their positions"
        return
    yield "the partitions end at different times, so an event may be there without the event that caused it"
    if rewound:
        yield (
            f"consumer groups rewound to {rfc3339(point.horizon_us)}, which handle some events again:"
            f" {', '.join(rewound)}"
        )


def _missing_prerequisites(settings: Settings, file: Path, node_ids: Sequence[str]) -> Iterator[str]:
    """Describe problems with the files that these nodes need and that checkpoints do not contain."""
    if settings.tls.is_on and find_spec("cryptography"):
        from allsource.cli.certs.checking import check
        from allsource.cli.certs.places import places_of

        results = check(places_of(file), node_ids, datetime.now(UTC))
        if faults := [fault for findings in results for fault in findings.faults]:
            yield from (f"{display_path(fault.path)} {fault.trouble}" for fault in faults)
            yield (
                "Certificates contain the `cluster_name`. Either copy the old cluster's certificates and"
                " keep its name, or name new files in the section `tls`, run"
                f" `{to_type('certs', 'init', file)}` and give the clients new files too."
            )
    if settings.auth.users_file:
        for path in dict.fromkeys(file_of(settings.auth.users_file, node_id) for node_id in node_ids):
            try:
                read_users(path)
            except ConfigFault as fault:
                yield f"{fault}. Copy the old cluster's users file there; its tokens stay valid."


def _check(settings: Settings, file: Path, source: Format, what: str) -> None:
    """Raise `UsageError` if these checkpoints or backups cannot be restored into the cluster of FILE."""
    if not settings.storage.traits.in_data_dir:
        raise click.UsageError(
            f"{file} uses the storage backend {settings.storage.backend}; {what} can only be restored"
            " to rocksdb"
        )
    if settings.partitions != source.partitions:
        raise click.UsageError(
            f"the {what} have {pluralize(source.partitions, 'partition')} and {file} has"
            f" {settings.partitions}; the number cannot change."
            f" Set `partitions: {source.partitions}` in the file"
        )
    if settings.cluster_id == source.cluster_id:
        raise click.UsageError(
            f"{file} has the old cluster's id, so old nodes would mistake the new nodes for their peers."
            f" Set a new id, such as `cluster_id: {uuid4()}`, in every node's config file. A new"
            " `cluster_name` also works, but TLS certificates are valid for one name only"
        )
