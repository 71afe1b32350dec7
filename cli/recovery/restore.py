"""`allsource restore`: creates a new cluster or directory from a backup, or from checkpoints."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import uuid4

import click

from allsource.cli.backup.archive import Archive
from allsource.cli.backup.command import microseconds_of
from allsource.cli.backup.manifest import BACKUPS, UNFINISHED
from allsource.cli.backup.stores import S3
from allsource.cli.config_file import EXISTING_FILE, SEARCH_ORDER, config_without_node
from allsource.cli.options import (
    json_option,
)
from allsource.cli.output import display_path, echo_json, note, to_type
from allsource.cli.preflight import reject_leaving_a_volume
from allsource.cli.recovery.restore_report import OpenSource, RestoreReport
from allsource.cli.recovery.restore_users import newest, users_metadata, users_option
from allsource.cli.targets import name_store
from allsource.cli.transfer.progress import ProgressLine
from allsource.cluster.membership.changes import founding_map
from allsource.cluster.membership.recovery import highest_generation, offset_above, restored
from allsource.config.document import ConfigFault
from allsource.config.load import load_settings
from allsource.config.schema import NodeSettings, Settings
from allsource.config.values import file_of, is_loopback
from allsource.node.admission.file import read_users
from allsource.node.users.checkpoints import later_users
from allsource.node.users.local import USERS_KEY, LocalUsers
from allsource.storage.files.format import Format
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.printable import pluralize, ranges
from allsource.storage.model.recovery.forced import GENERATION_OFFSET
from allsource.storage.platform import require_rocksdb

if TYPE_CHECKING:
    from allsource.storage.rocksdb.restoring import Restored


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
    help=f"The config file of the new cluster; by default {SEARCH_ORDER}.",
)
@click.option(
    "--data-dir",
    type=click.Path(path_type=Path),
    help="Restore the backup of a directory as this new directory, instead of a cluster.",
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
    "--before-deletion",
    metavar="STREAM",
    help="Restore a backup in DEST up to just before a user last deleted or truncated this stream. That"
    " undoes later deletions too. A later erasure needs --undelete.",
)
@click.option(
    "--undelete",
    is_flag=True,
    help="Bring back events that were deleted or erased after --until, --backup or the checkpoints.",
)
@click.option(
    "--revive-timers",
    is_flag=True,
    help="With --until, accept pending timers whose cancellation may have been scavenged.",
)
@click.option(
    "--rewind-groups/--no-rewind-groups",
    default=None,
    help="With --until, whether to rewind consumer groups to before a jump of a node's clock.",
)
@click.option(
    "--all-events",
    is_flag=True,
    help="Restore all of the checkpoints' events, past their consistent cut or without one. The partitions"
    " then end at different times.",
)
@users_option
@json_option()
def restore(
    checkpoints: tuple[Path | str, ...],
    file: Path | None,
    data_dir: Path | None,
    wanted: tuple[str, ...],
    *,
    as_json: bool,
    users_from: str | None,
    **point_options: Any,
) -> int:
    """Restore a backup or checkpoints into a new store.

    DEST is a directory or s3:// URL that `allsource backup` wrote to. The result is the old cluster at the
    instant of its newest backup, or at the time --until.

    Or pass one checkpoint per node of the old cluster. The result is the old cluster at one instant, with
    everything that was acknowledged before `allsource checkpoint` began, at the same versions and
    positions. Checkpoints without such a consistent cut need --all-events: each partition then gets its
    longest log, and consumer groups are rewound to before the oldest checkpoint.

    Retention and timers are suspended until `allsource retention resume`. Events that retention deleted
    after the restored point stay deleted unless you pass --undelete. The command lists the missing
    versions.

    The new data directories must be empty or missing. The new cluster has its own id and the nodes of its
    config file. The number of nodes can change; the number of partitions cannot. To keep using
    certificates, users and tokens, keep `cluster_name` and set a new `cluster_id`. Then start the cluster.

    If the command is interrupted, run it again: it resumes if the input and the config file are the same.

    With --data-dir, DEST is the backup of a store in a directory, and stays as it is. The new directory
    must not exist.
    """
    require_rocksdb()
    if data_dir is not None:
        has_options = (
            file
            or wanted
            or users_from
            or any(each not in (None, False) for each in point_options.values())
        )
        if has_options or len(checkpoints) > 1:
            raise click.UsageError("--data-dir takes one backup, and no other option but --json")
        from allsource.cli.backup.of_directory import restore_directory  # it loads the engine

        restore_directory(Path(checkpoints[0]), data_dir, as_json=as_json)
        return 0
    file = file or config_without_node()
    archive, options = _archive_in(checkpoints), _PointOptions(**point_options)
    options.check(is_backup=archive is not None)
    settings = load_settings(file)
    name_store(settings)
    nodes = _chosen_nodes(settings, file, wanted)
    # A new data directory must not lie beside a mounted volume, where a container would lose it.
    reject_leaving_a_volume(settings, nodes)
    with ExitStack() as undo:
        if archive is None:
            source = _open_checkpoints(checkpoints, options, undo)
        else:
            source = _open_backup(archive, options)
        _check_compatible(
            settings, file, source.restoring.source, "checkpoints" if archive is None else "backups"
        )
        for warning in source.warnings:
            note(f"warning: {warning}")
        done = _write(source, settings, nodes, users_metadata(source.users, settings, nodes, users_from))
    obstacles = list(_missing_prerequisites(settings, file, [node.id for node in nodes]))
    report = RestoreReport(source, {node.id: node.data_dir for node in nodes}, done, obstacles)
    if as_json:
        echo_json({"cluster_id": settings.cluster_id, **report.as_json()})
    else:
        hosts = {node.host for node in settings.nodes}
        report.show(
            file,
            is_partial=len(nodes) < len(settings.nodes),
            is_one_host=len(hosts) == 1 or all(map(is_loopback, hosts)),
            undelete=options.undelete or options.before_deletion is not None,
        )
    return 0


class _PointOptions(NamedTuple):
    """The options that choose the state to restore."""

    backup_id: str | None
    until_us: int | None
    undelete: bool
    revive_timers: bool
    all_events: bool
    rewind_groups: bool | None
    before_deletion: str | None

    def check(self, *, is_backup: bool) -> None:
        if not is_backup and (self.backup_id is not None or self.until_us is not None):
            raise click.UsageError("--backup and --until need a DEST that `allsource backup` wrote to")
        if self.before_deletion is not None and not is_backup:
            raise click.UsageError("--before-deletion needs a DEST that `allsource backup` wrote to")
        if self.before_deletion is not None and self.until_us is not None:
            raise click.UsageError("--before-deletion finds the time itself; leave out --until")
        has_time = self.until_us is not None or self.before_deletion is not None
        if self.revive_timers and not has_time:
            raise click.UsageError("--revive-timers applies only with --until or --before-deletion")
        if self.rewind_groups and not has_time:
            raise click.UsageError("--rewind-groups applies only with --until or --before-deletion")
        if is_backup and self.all_events:
            raise click.UsageError("--all-events applies only to checkpoints; a backup ends at its cut")


def _chosen_nodes(settings: Settings, file: Path, wanted: Sequence[str]) -> list[NodeSettings]:
    known = [node.id for node in settings.nodes]
    if unknown := sorted(set(wanted) - set(known)):
        raise click.UsageError(f"{file} has no node {unknown[0]!r}; it has {', '.join(known)}")
    return [node for node in settings.nodes if not wanted or node.id in wanted or node.machine in wanted]


def _open_checkpoints(paths: Sequence[Path | str], options: _PointOptions, undo: ExitStack) -> OpenSource:
    from allsource.storage.rocksdb.restoring import Restoring

    restoring = undo.enter_context(Restoring(list(map(Path, paths)), all_events=options.all_events))
    if restoring.point.horizon_us is not None and len(paths) > 1 and not options.all_events:
        raise click.UsageError(
            f"there is no consistent cut: {restoring.point.no_cut}. An event could be restored without the"
            " event that caused it, so nothing was written. Pass --all-events to accept that"
        )
    warnings = []
    if partitions := restoring.undone_erasures():
        erased = f"events were erased after the checkpoints, in partition {ranges(partitions)}"
        if not options.undelete:
            raise InvalidRequest(
                f"{erased}, and the restore would make them readable again. Pass --undelete to accept that"
            )
        warnings.append(f"{erased}. They are readable again; repeat the erasures that still apply")
    stored = (local.record for local in map(LocalUsers.decode, restoring.metadata(USERS_KEY)) if local)
    users = newest((*stored, *(later_users(Path(path)) for path in paths)))
    return OpenSource(
        restoring, highest_generation(restoring.logs()), restoring.ignored, warnings=warnings, users=users
    )


def _open_backup(archive: Archive, options: _PointOptions) -> OpenSource:
    from allsource.cli.backup.restoring import BackupRestore

    restoring = BackupRestore(
        archive,
        backup_id=options.backup_id,
        until_us=options.until_us,
        undelete=options.undelete,
        revive_timers=options.revive_timers,
        rewind_groups=options.rewind_groups,
        before_deletion=options.before_deletion,
    )
    return OpenSource(
        restoring,
        highest_generation=restoring.highest_copy,
        ignored={},
        backup_id=restoring.manifest.id,
        warnings=restoring.warnings,
        missing=restoring.missing,
        found=restoring.found,
        users=newest(restoring.users),
    )


def _write(
    source: OpenSource, settings: Settings, nodes: Sequence[NodeSettings], users: dict[str, bytes]
) -> list[Restored]:
    """Write the nodes' data directories, with `users` in their metadata."""
    from allsource.storage.rocksdb.restoring import Place

    places = [Place(node.id, node.data_dir) for node in nodes]
    # A replica's name includes a number, its *generation*. The new replicas get `offset`, which is above
    # every number in the restored logs, so that none is mistaken for an old voter. `founding` is the new
    # cluster's first map of members and replicas.
    founding, offset = founding_map(settings), offset_above(source.highest_generation)
    voters, meta = restored(founding, offset).replicas, {GENERATION_OFFSET: b"%d" % offset}
    line = ProgressLine("restored", "positions")
    try:
        return sorted(
            source.restoring.run(
                places,
                settings.cluster_id,
                founding.replicas,
                voters=voters,
                meta=meta | users,
                progress=line.passed,
            )
        )
    except OSError, KeyboardInterrupt:
        line.end()
        same = "" if source.backup_id is None else f" with --backup {source.backup_id}"
        note(f"allsource: the restore is unfinished; run the command again{same} to resume it")
        raise
    finally:
        line.end()


def _archive_in(sources: Sequence[Path | str]) -> Archive | None:
    """The destination of backups that the arguments name; None if they name checkpoints."""
    for source in sources:
        # Only an S3 URL is a string. A file named FORMAT marks a checkpoint or a data directory.
        if isinstance(source, str) or (
            not (source / "FORMAT").exists()
            and any((source / name).is_dir() for name in (BACKUPS, UNFINISHED))
        ):
            if len(sources) > 1:
                raise click.UsageError(f"{source} holds backups of a whole cluster; pass it alone")
            return Archive(str(source))
    return None


def _missing_prerequisites(settings: Settings, file: Path, node_ids: Sequence[str]) -> Iterator[str]:
    """Describe problems with the files that these nodes need and that checkpoints do not contain."""
    if settings.tls.is_on and find_spec("cryptography"):
        from allsource.cli.certs.checking import check
        from allsource.cli.certs.places import places_of

        results = check(places_of(file), node_ids, datetime.now(UTC))
        if faults := [fault for findings in results for fault in findings.faults]:
            yield from (f"{display_path(fault.path)} {fault.problem}" for fault in faults)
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


def _check_compatible(settings: Settings, file: Path, source: Format, what: str) -> None:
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
            f" Set a new id, such as `cluster_id: {uuid4()}`, in every node's config file"
        )
