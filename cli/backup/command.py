"""`allsource backup` and its subcommands.

A backup is a manifest that lists immutable files of log entries, its segments. A *chain* is a full backup
and the incremental ones that build on it. A file is *archived* if S3 has moved it to cold storage.
"""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, redirect_stdout
from typing import Any, NamedTuple

import click

from allsource.cli.backup.archive import Archive, Pruning, Remains, describe_archived
from allsource.cli.backup.manifest import BACKUPS, Manifest, deleted_since
from allsource.cli.backup.stores import Archival, Archived, Retained
from allsource.cli.backup.taking import take_backup
from allsource.cli.backup.verdicts import Verdicts
from allsource.cli.backup.verifying import Findings, Verification
from allsource.cli.backup.waiting import Waiting, newest_backup_age, waiting_deletions
from allsource.cli.control.status import ClusterStatus
from allsource.cli.loop import run_loop
from allsource.cli.numbers import duration
from allsource.cli.options import (
    ShorthandGroup,
    confirm,
    dry_run_option,
    json_option,
    time_of,
    yes_option,
)
from allsource.cli.output import LISTED_MAX, echo_json, echo_table, note, say
from allsource.cli.targets import Target, target_options
from allsource.cli.transfer.progress import ProgressLine
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.printable import pluralize, printable
from allsource.storage.model.times import as_microseconds, rfc3339

_destination = click.argument("destination", metavar="DEST")
_TO_REMOVE_IT = (
    "To remove it, run `allsource scavenge --wait`, take a backup with --full, and prune the others"
)


@click.group(cls=ShorthandGroup)
def backup() -> None:
    """Back up a running cluster, or a directory's store.

    `allsource backup DEST` is short for `allsource backup create DEST`. DEST is a directory or
    s3://BUCKET/PREFIX. S3 needs the package boto3, and takes its credentials and endpoint from the usual
    places, such as $AWS_PROFILE and $AWS_ENDPOINT_URL. `allsource restore DEST` builds a new cluster from a
    backup.

    With --node rocksdb:///PATH, DEST becomes a complete copy of that store, so each backup needs a new
    DEST. `allsource restore DEST --data-dir PATH` restores it. The other subcommands do not apply.
    """


@backup.command()
@target_options
@_destination
@click.option("--full", is_flag=True, help="Copy everything again, and depend on no earlier backup.")
@click.option(
    "--allow-archived",
    is_flag=True,
    help="Continue a chain that has files in an archive storage class, instead of beginning a new one.",
)
@click.option(
    "--verify", "verifies", is_flag=True, help="Verify the backup, and replace a damaged chain at once."
)
@json_option()
def create(
    target: Target, destination: str, full: bool, allow_archived: bool, verifies: bool, as_json: bool
) -> int:
    """Take a backup while the cluster serves.

    The backup is the cluster at one instant, with everything that was acknowledged before the command
    began: events, marks, consumer groups and retention policies. The command copies only what DEST lacks,
    so running it again without --full also resumes an interrupted backup. It needs the role `admin`, or
    the cluster secret in the config file.

    DEST keeps the bytes of events that were deleted after it received them. To remove those, run `allsource
    scavenge --wait`, take a backup with --full, and then run `allsource backup prune`.

    For a store in a directory, stop the application first. DEST must not exist, and becomes a checkpoint.
    On the store's file system it shares files with the store, so choose another disk.
    """
    if target.is_embedded:
        return _back_up_directory(target.database, destination, verifies=verifies, as_json=as_json)
    archive = Archive(destination)
    with showing("copied", "positions") as line, showing("verified", "positions") as verified:

        def verifying(positions: int, share: float | None) -> None:
            line.end()
            if not verified.events:
                verified.restart()
            verified.passed(positions, share)

        taken = run_loop(
            take_backup(
                target,
                archive,
                full=full,
                progress=line.passed,
                allow_archived=allow_archived,
                verifying=verifying if verifies else None,
            )
        )
    summary = _summary(taken.manifest)
    may_hold_deleted = deleted_since([taken.manifest]) is not None
    archived = archive.archived(taken.manifest.segments())
    if as_json:
        copied = {
            "copied_bytes": taken.copied_bytes,
            "resumed": taken.resumed,
            "archived_files": len(archived),
        }
        echo_json({**summary, **copied, "may_hold_deleted": may_hold_deleted})
    else:
        say(
            f"backup {summary['id']} is complete: {pluralize(summary['positions'], 'position')},"
            f" {_mib(summary['size_bytes'])} MiB in {destination}, of which {_mib(taken.copied_bytes)} MiB"
            " were copied now"
        )
    _warn_of_archived("this backup", archived)
    # An incremental backup is expected to hold deleted data. A resumed one may have begun with --full.
    if may_hold_deleted and (full or taken.resumed):
        note(f"warning: this backup may hold deleted data. {_TO_REMOVE_IT}")
    return 0


def _back_up_directory(url: str, destination: str, *, verifies: bool, as_json: bool) -> int:
    from allsource.cli.backup.of_directory import back_up_directory, report_backup  # it loads the engine

    path = back_up_directory(url, destination)
    if verifies:
        context = click.get_current_context()
        commands: Any = context.find_root().command
        with redirect_stdout(sys.stderr) if as_json else nullcontext():
            if context.invoke(commands.get_command(context, "verify"), data_dir=path):
                return 1
    report_backup(path, as_json=as_json)
    return 0


backup.shorthand = create  # runs if no subcommand is named


@backup.command()
@target_options
@json_option()
def status(target: Target, as_json: bool) -> int:
    """Show the age of the cluster's newest backup, and the deletions that wait for the next.

    The nodes remember each complete backup, but not its DEST; `allsource backup list DEST` shows what a
    destination holds now. The command needs the role `ops`, or the cluster secret in the config file.
    """
    if target.is_embedded:
        raise click.UsageError("only nodes remember their backups, and --node names a directory")
    age_s, failures, waiting = run_loop(_status(target))
    if as_json:
        echo_json({"age_s": age_s, "failures": failures, "waiting": waiting._asdict()})
        return 0
    say("the nodes know of no backup" if age_s is None else f"the newest backup is {duration(age_s)} old")
    for node, reason in failures.items():
        note(f"{node} may know of a newer backup: {reason}")
    if kept := waiting.describe():
        say(kept)
    if waiting.deletions:
        rows = [
            [printable(each["stream"]), each["operation"], each["deleted_at"], each["until"]]
            for each in waiting.deletions[-LISTED_MAX:]
        ]
        more = f"; --json lists {len(waiting.deletions):,}" if len(rows) < len(waiting.deletions) else ""
        title = f"the newest {len(rows)}{more}" if len(rows) < waiting.total else ""
        echo_table(title, ("stream", "operation", "deleted at", "kept until"), rows)
    if age_s is not None:  # without backups, no deletion waits
        for node, reason in waiting.failures.items():
            if node not in failures:
                note(f"{node} does not list the deletions that wait for a backup: {reason}")
    return 0


async def _status(target: Target) -> tuple[float | None, dict[str, str], Waiting]:
    async with target.connect() as client:
        cluster = ClusterStatus.read(await client.cluster())
    age_s, failures = await newest_backup_age(target, cluster)
    if len(failures) == len(cluster.nodes):
        reasons = "; ".join(f"{node}: {reason}" for node, reason in failures.items())
        raise click.ClickException(f"no node reports the age of its newest backup ({reasons})")
    return age_s, failures, await waiting_deletions(target, cluster)


@backup.command("list")
@_destination
@json_option()
def list_backups(destination: str, as_json: bool) -> int:
    """List the backups in DEST, oldest first.

    The backups of one chain share files. A chain begins with a full backup. The size counts everything that
    a restore of the backup reads. Each event has a position, and so has each system record and each deleted
    event. A backup is shown as archived if a restore would have to wait for an archive storage class.
    """
    archive, backups = Archive(destination), list[dict[str, Any]]()
    manifests: dict[str, Manifest] = {}
    for backup_id, folder in archive.history():
        try:
            manifests[backup_id] = archive.manifest(backup_id, folder)
            state = "complete" if folder == BACKUPS else "unfinished"
            backups.append({**_summary(manifests[backup_id]), "state": state})
        except Corrupt:
            backups.append({"id": backup_id, "state": "damaged"})
        except Archived:
            backups.append({"id": backup_id, "state": "archived"})
        except FileNotFoundError:  # another command has just completed or removed it
            continue
    archived = archive.archived(
        segment for manifest in manifests.values() for segment in manifest.segments()
    )
    verdicts = Verdicts(archive.store)
    for summary in backups:
        summary["verified"] = verdicts.verified(summary["id"])
        if manifest := manifests.get(summary["id"]):
            files = [archived[segment.name] for segment in manifest.segments() if segment.name in archived]
            summary["archived_files"] = len(files)
            # `readable_until` is set while the bucket has a temporary copy of an archived file.
            if summary["state"] == "complete" and not all(file.readable_until for file in files):
                summary["state"] = "archived"
            if verdicts.damaged & manifest.files():
                summary["state"] = "damaged"
    _warn_of_archived("a backup", archived)
    if as_json:
        echo_json(
            {"backups": backups, "archived": {name: file._asdict() for name, file in archived.items()}}
        )
    elif backups:
        echo_table(
            "",
            ("backup", "state", "taken", "cluster", "chain", "positions", "MiB", "verified"),
            list(map(_row, backups)),
        )
    else:
        say(f"{destination} holds no backup")
    return 0


@backup.command()
@_destination
@click.option("--backup", "wanted", metavar="ID", help="Verify only this backup.")
@json_option()
def verify(destination: str, wanted: str | None, as_json: bool) -> int:
    """Read every file of the backups in DEST, and check it.

    The exit status is 1 if a file is missing, damaged, or archived and unreadable. The result is recorded
    in DEST, so that no later backup builds on a damaged file.
    """
    archive = Archive(destination)
    ids = archive.complete(wanted)
    verification = _verified(archive, [wanted] if wanted else ids)
    findings = verification.findings
    intact = [backup_id for backup_id, result in findings.items() if not (result.faults or result.archived)]
    # Warn if the newest intact backup was readable only through temporary copies of archived files.
    if intact:
        newest = intact[-1]
        _warn_of_archived(f"backup {newest}", archive.archived(archive.manifest(newest).segments()))
    if wanted is None:
        for backup_id in archive.lost():  # these have segments, but no manifest
            findings[backup_id] = Findings(faults=[f"{BACKUPS}/{backup_id}.json is missing"], archived=[])
    is_intact = len(intact) == len(findings)
    if as_json:
        backups = [{"id": backup_id, **result._asdict()} for backup_id, result in findings.items()]
        echo_json({"ok": is_intact, "recorded": verification.is_recorded, "backups": backups})
    else:
        for backup_id, backup_findings in findings.items():
            say(f"backup {backup_id} is {_verdict(backup_findings)}")
    return int(not is_intact)


def _verdict(findings: Findings) -> str:
    if not (findings.faults or findings.archived):
        return "intact"
    problems = list(findings.faults)
    if findings.archived:
        problems.append(f"{pluralize(len(findings.archived), 'archived file')} cannot be read now")
    return f"{'damaged' if findings.faults else 'not verified'}: {'; '.join(problems)}"


def _warn_of_archived(subject: str, archived: Mapping[str, Archival]) -> None:
    if archived:
        note(
            f"warning: {subject} needs {describe_archived(archived)}. Restoring an archived file in the"
            " bucket can take hours"
        )


def microseconds_of(ctx: click.Context, param: click.Parameter, text: str | None) -> int | None:
    """A click callback that parses a time into microseconds since 1970."""
    moment = time_of(ctx, param, text)
    return None if moment is None else as_microseconds(moment)


@backup.command()
@_destination
@click.option(
    "--keep",
    type=click.IntRange(1),
    required=True,
    metavar="N",
    help="How many of the newest backups to keep.",
)
@click.option(
    "--allow-archived",
    is_flag=True,
    help="Rely on kept files that cannot be verified, because they are in an archive storage class.",
)
@click.option(
    "--deleted-before",
    "before_us",
    metavar="TIME",
    callback=microseconds_of,
    help="Exit with status 1 if DEST may still hold data that was deleted before this time.",
)
@click.option(
    "--purge-versions",
    is_flag=True,
    help="In a bucket with versioning, also remove the noncurrent versions of removed files, for good.",
)
@dry_run_option("what would be removed")
@yes_option
@json_option()
def prune(
    destination: str,
    keep: int,
    *,
    allow_archived: bool,
    before_us: int | None,
    purge_versions: bool,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> int:
    """Remove old backups from DEST, and the files that only they need.

    It first reads every file of the backups that stay, and removes nothing if it finds new damage.

    An incremental backup needs the files of the earlier backups in its chain. So space is freed, and
    deleted events leave DEST, only when a whole chain goes. Take a backup with --full to begin a new chain.
    The command reports whether the kept backups may still hold deleted data, and what a bucket keeps of
    removed files.
    """
    archive = Archive(destination)
    plan = archive.plan_pruning(keep)
    kept = [*plan.spared, *archive.complete()[-keep:]]
    archived = archive.archived(segment for each in kept for segment in archive.manifest(each).segments())
    _warn_of_archived("a kept backup", archived)
    if plan.spared:
        note(f"warning: also keeping {' and '.join(plan.spared)}, because newer backups are damaged")
    outcome = _preview(archive, plan, purge_versions=purge_versions)
    removes_something = plan.backups or plan.unfinished or plan.files or outcome.purged
    if removes_something and not dry_run:
        if not yes:
            note(f"this removes {_describe_removal(plan, outcome.purged)}")
            confirm("Remove them?")
        if plan.backups or outcome.purged:
            _verify_kept(archive, kept, allow_archived=allow_archived)
        plan = archive.prune(plan)
        purged = archive.purge_versions() if purge_versions else 0
        outcome = _Pruned(plan, purged, archive.retained(), archive.remains(plan))
    if as_json:
        echo_json({"dry_run": dry_run, **outcome.as_json(), "archived_files": len(archived)})
    else:
        for line in outcome.lines(dry_run=dry_run):
            say(line)
    if before_us is not None:
        outcome.require_clean(before_us)
    if purge_versions and (outcome.retained.versions or outcome.retained.unknown):
        raise click.ClickException("--purge-versions cannot make sure that no removed file stays")
    return 0


def _verify_kept(archive: Archive, kept: list[str], *, allow_archived: bool) -> None:
    """Fail if these backups have damage that the plan has not taken into account, or cannot be read."""
    relied_on = [backup_id for backup_id in kept if not archive.damaged(archive.manifest(backup_id))]
    for backup_id, result in _verified(archive, relied_on or kept).findings.items():
        if result.faults:
            raise Corrupt(
                f"backup {backup_id} is {_verdict(result)}. Nothing was removed. Take a backup, and run the"
                " command again"
            )
        if result.archived and not allow_archived:
            raise click.ClickException(
                f"backup {backup_id} cannot be verified, because it needs archived files. Nothing was"
                " removed. Pass --allow-archived to rely on it anyway"
            )


def _verified(archive: Archive, ids: list[str]) -> Verification:
    verification = Verification(archive, ids)
    with showing("verified", "positions") as line:
        for step in verification.steps():
            line.passed(*step)
    return verification


class _Pruned(NamedTuple):
    """What `prune` has removed or would remove, and what is left."""

    plan: Pruning
    purged: int
    """The number of noncurrent versions removed."""
    retained: Retained
    """What the bucket keeps of removed files: old versions and unfinished uploads."""
    in_backups: Remains
    """The deleted data in the kept backups."""

    @property
    def remains(self) -> Remains:
        """The deleted data anywhere in the destination. If the bucket may keep removed files, no time is
        known before which it is clean, so `clean_before_us` is 0."""
        if self.retained.versions or self.retained.uploads or self.retained.unknown:
            return Remains(may_hold_deleted=True, clean_before_us=0)
        return self.in_backups

    def as_json(self) -> dict[str, Any]:
        plan, retained, remains = self.plan, self.retained, self.remains
        return {
            "backups": plan.backups,
            "unfinished": plan.unfinished,
            "spared": plan.spared,
            "files": len(plan.files),
            "size_bytes": sum(plan.files.values()),
            "purged_versions": self.purged,
            "may_hold_deleted": remains.may_hold_deleted,
            "clean_before": rfc3339(remains.clean_before_us) if remains.clean_before_us else None,
            "retained": {
                "versions": len(retained.versions),
                "size_bytes": sum(version.size for version in retained.versions),
                "uploads": retained.uploads,
                "unknown": retained.unknown,
            },
        }

    def lines(self, *, dry_run: bool) -> Iterator[str]:
        yield f"{'would remove' if dry_run else 'removed'} {_describe_removal(self.plan, self.purged)}"
        yield _describe_kept_backups(self.in_backups)
        yield from _describe_retained(self.retained, dry_run=dry_run)

    def require_clean(self, before_us: int) -> None:
        """Fail if the destination may hold data that was deleted before this time."""
        data = f"may hold data that was deleted before {rfc3339(before_us)}"
        if before_us > self.in_backups.clean_before_us:
            raise click.ClickException(f"the kept backups {data}. {_TO_REMOVE_IT}")
        if before_us > self.remains.clean_before_us:
            raise click.ClickException(f"the bucket {data}, outside the kept backups")


def _preview(archive: Archive, plan: Pruning, *, purge_versions: bool) -> _Pruned:
    """The outcome that a plan would have."""
    retained = archive.retained(plan.files)
    # Some stores list a version without its id. Such a version cannot be purged.
    staying = [version for version in retained.versions if not (purge_versions and version.id)]
    purged = len(retained.versions) - len(staying)
    return _Pruned(plan, purged, retained._replace(versions=staying), archive.remains(plan))


def _describe_removal(plan: Pruning, purged: int) -> str:
    versions = f", and {pluralize(purged, 'noncurrent version')}" if purged else ""
    return (
        f"{len(plan.backups)} complete and {pluralize(len(plan.unfinished), 'unfinished backup')}, and"
        f" {pluralize(len(plan.files), 'file')} with {_mib(sum(plan.files.values()))} MiB{versions}"
    )


def _describe_retained(retained: Retained, *, dry_run: bool) -> Iterator[str]:
    if versions := retained.versions:
        purge = ", or pass --purge-versions" if all(version.id for version in versions) else ""
        size = _mib(sum(version.size for version in versions))
        yield (
            f"the bucket {'would keep' if dry_run else 'keeps'} {size} MiB of removed files in"
            f" {pluralize(len(versions), 'noncurrent version')}, which may hold deleted data. Let a"
            f" lifecycle rule expire the versions{purge}"
        )
    if retained.uploads:
        yield (
            f"the bucket keeps {pluralize(retained.uploads, 'unfinished multipart upload')} of another"
            " program among the backups' files, which may hold deleted data. Abort the uploads"
        )
    for reason in retained.unknown:
        yield f"it is unknown whether the bucket keeps removed data: {reason}"


def _describe_kept_backups(remains: Remains) -> str:
    time = rfc3339(remains.clean_before_us)
    if not remains.may_hold_deleted:
        return f"the kept backups hold no data that was deleted before {time}"
    data = f"data that was deleted since {time}" if remains.clean_before_us else "deleted data"
    return f"the kept backups may still hold {data}. {_TO_REMOVE_IT}"


@contextmanager
def showing(doing: str, things: str = "events") -> Iterator[ProgressLine]:
    """A progress line that is erased at the end."""
    line = ProgressLine(doing, things)
    try:
        yield line
    finally:
        line.end()


def _summary(manifest: Manifest) -> dict[str, Any]:
    return {
        "id": manifest.id,
        "taken": manifest.taken or None,
        "cluster": manifest.cluster,
        "cluster_id": manifest.cluster_id,
        "chain": manifest.chain,
        "positions": manifest.events,
        "events": manifest.events,  # a documented alias
        "size_bytes": sum(segment.size for segment in manifest.segments()),
    }


def _row(summary: dict[str, Any]) -> list[str]:
    names = [summary.get(key) or "" for key in ("id", "state", "taken", "cluster", "chain")]
    verified = f"{summary['verified'][:19]}Z" if summary["verified"] else "never"
    return [*names, f"{summary.get('positions', 0):,}", _mib(summary.get("size_bytes", 0)), verified]


def _mib(size: int) -> str:
    return f"{size / (1 << 20):,.1f}"
