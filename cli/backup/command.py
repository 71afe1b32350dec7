"""`allsource backup` and its subcommands."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click

from allsource.cli.admin import AdminClient, AdminError
from allsource.cli.backup.archive import Archive, Remains
from allsource.cli.backup.copying import take_backup
from allsource.cli.backup.manifest import BACKUPS, Manifest, deleted_since
from allsource.cli.control.status import ClusterStatus
from allsource.cli.loop import run_loop
from allsource.cli.numbers import duration
from allsource.cli.options import (
    ShorthandGroup,
    confirm,
    dry_run_option,
    json_option,
    yes_option,
)
from allsource.cli.output import echo_json, echo_table, note, say
from allsource.cli.targets import Target, target_options
from allsource.cli.transfer.progress import ProgressLine
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.printable import pluralize
from allsource.storage.model.times import TIME_FORMS, as_microseconds, read_time, rfc3339

_destination = click.argument("destination", metavar="DEST")
_AGE_METRIC = re.compile(rb"^allsource_backup_age_seconds(?:\{.*\})? ([0-9][0-9.e+-]*)$", re.MULTILINE)
"""Does not match NaN, which means that the node knows of no backup."""
_TO_REMOVE_IT = (
    "To remove it, run `allsource scavenge --wait`, take a backup with --full, and prune the others"
)


@click.group(cls=ShorthandGroup)
def backup() -> None:
    """Back up a running cluster to a directory or to S3.

    `allsource backup DEST` is short for `allsource backup create DEST`. DEST is a directory or
    s3://BUCKET/PREFIX. S3 needs the extra `s3`, and takes its credentials and endpoint from the usual
    places, such as $AWS_PROFILE and $AWS_ENDPOINT_URL. `allsource restore DEST` builds a new cluster from a
    backup.
    """


@backup.command()
@target_options
@_destination
@click.option("--full", is_flag=True, help="Copy everything again, and depend on no earlier backup.")
@json_option()
def create(target: Target, destination: str, full: bool, as_json: bool) -> int:
    """Take a backup while the cluster serves.

    The backup is the cluster at one instant, with everything that was acknowledged before the command
    began: events, marks, consumer groups and retention policies. The command copies only what DEST lacks,
    so running it again without --full also resumes an interrupted backup. It needs the role `admin`, or
    the cluster secret in the config file.

    DEST keeps the bytes of events that were deleted after it received them. To remove those, run `allsource
    scavenge --wait`, take a backup with --full, and then run `allsource backup prune`.
    """
    archive = Archive(destination)
    with showing("copied", "positions") as line:
        taken = run_loop(take_backup(target, archive, full=full, progress=line.passed))
    summary = _summary(taken.manifest)
    may_hold_deleted = deleted_since([taken.manifest]) is not None
    if as_json:
        copied = {"copied_bytes": taken.copied_bytes, "resumed": taken.resumed}
        echo_json({**summary, **copied, "may_hold_deleted": may_hold_deleted})
    else:
        say(
            f"backup {summary['id']} is complete: {pluralize(summary['positions'], 'position')},"
            f" {_mib(summary['size_bytes'])} MiB in {destination}, of which {_mib(taken.copied_bytes)} MiB"
            " were copied now"
        )
    if may_hold_deleted and (full or taken.resumed):
        note(f"warning: this backup may hold deleted data. {_TO_REMOVE_IT}")
    return 0


backup.shorthand = create


@backup.command()
@target_options
@json_option()
def status(target: Target, as_json: bool) -> int:
    """Show the age of the cluster's newest backup.

    The nodes remember each complete backup, but not its DEST; `allsource backup list DEST` shows what a
    destination holds now. The command needs the role `ops`, or the cluster secret in the config file.
    """
    age_s, failures = run_loop(_newest_backup_age(target))
    if as_json:
        echo_json({"age_s": age_s, "failures": failures})
        return 0
    say("the nodes know of no backup" if age_s is None else f"the newest backup is {duration(age_s)} old")
    for node, reason in failures.items():
        note(f"{node} may know of a newer backup: {reason}")
    return 0


async def _newest_backup_age(target: Target) -> tuple[float | None, dict[str, str]]:
    """The lowest age that a node reports, since one that was down has missed a backup, and by node why it
    reports none. Raises `ClickException` if every node fails."""
    async with target.connect() as client:
        cluster = ClusterStatus.read(await client.cluster())
    ages: list[float] = []
    errors: dict[str, AdminError] = {}

    async def ask(node: str, address: str) -> None:
        try:
            ages.extend(map(float, _AGE_METRIC.findall(await admin.request("GET", address, "/metrics"))))
        except AdminError as error:
            errors[node] = error

    async with AdminClient(target.web, target.timeout_s, cluster.founding_id) as admin:
        await asyncio.gather(*(ask(node.id, node.http_address) for node in cluster.nodes))
    if len(errors) == len(cluster.nodes):
        reasons = "; ".join(f"{node}: {error.message}" for node, error in errors.items())
        raise click.ClickException(f"no node reports the age of its newest backup ({reasons})")
    return min(ages, default=None), {node: error.message for node, error in sorted(errors.items())}


@backup.command("list")
@_destination
@json_option()
def list_backups(destination: str, as_json: bool) -> int:
    """List the backups in DEST, oldest first.

    The backups of one chain share files. A chain begins with a full backup. The size counts everything that
    a restore of the backup reads. Each event has a position, and so has each system record and each deleted
    event.
    """
    archive, backups = Archive(destination), list[dict[str, Any]]()
    for backup_id, folder in archive.history():
        try:
            state = "complete" if folder == BACKUPS else "unfinished"
            backups.append({**_summary(archive.manifest(backup_id, folder)), "state": state})
        except Corrupt:
            backups.append({"id": backup_id, "state": "damaged"})
        except FileNotFoundError:  # another command has just completed or removed it
            continue
    if as_json:
        echo_json({"backups": backups})
    elif backups:
        echo_table(
            "",
            ("backup", "state", "taken", "cluster", "chain", "positions", "MiB"),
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

    The exit status is 1 if a file is missing or damaged. Take a backup with --full then, because later
    incremental backups would depend on that file.
    """
    archive = Archive(destination)
    ids = archive.complete(wanted)
    with showing("verified", "positions") as line:
        faults = archive.verify([wanted] if wanted else ids, line.passed)
    if wanted is None:
        faults |= {backup_id: [f"{BACKUPS}/{backup_id}.json is missing"] for backup_id in archive.lost()}
    is_intact = not any(faults.values())
    if as_json:
        echo_json(
            {
                "ok": is_intact,
                "backups": [{"id": backup_id, "faults": faults[backup_id]} for backup_id in faults],
            }
        )
    else:
        for backup_id, problems in faults.items():
            say(f"backup {backup_id} is {'damaged: ' + '; '.join(problems) if problems else 'intact'}")
    return int(not is_intact)


def microseconds_of(ctx: click.Context, param: click.Parameter, text: str | None) -> int | None:
    """The callback of an option that takes a time."""
    try:
        return None if text is None else as_microseconds(read_time(text))
    except ValueError:
        raise click.BadParameter(f"{text!r} is not {TIME_FORMS}") from None


@backup.command()
@_destination
@click.option(
    "--keep",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    metavar="N",
    help="How many of the newest backups to keep.",
)
@click.option(
    "--deleted-before",
    "before_us",
    metavar="TIME",
    callback=microseconds_of,
    help="Exit with status 1 if the kept backups may hold data that was deleted before this time.",
)
@dry_run_option("what would be removed")
@yes_option
@json_option()
def prune(
    destination: str, keep: int, before_us: int | None, dry_run: bool, yes: bool, as_json: bool
) -> int:
    """Remove old backups from DEST, and the files that only they need.

    An incremental backup needs the files of the earlier backups in its chain. So space is freed, and
    deleted events leave DEST, only when a whole chain goes. Take a backup with --full to begin a new chain.
    The command reports whether the kept backups may still hold deleted data.
    """
    archive = Archive(destination)
    plan = archive.plan_pruning(keep)

    def summary() -> str:
        return (
            f"{len(plan.backups)} complete and {pluralize(len(plan.unfinished), 'unfinished backup')}, and"
            f" {pluralize(len(plan.files), 'file')} with {_mib(sum(plan.files.values()))} MiB"
        )

    if any(plan) and not dry_run:
        if not yes:
            note(f"this removes {summary()}")
            confirm("Remove them?")
        plan = archive.prune(plan)
    remains = archive.remains(plan)
    if as_json:
        sizes = {"files": len(plan.files), "size_bytes": sum(plan.files.values())}
        removed = {"backups": plan.backups, "unfinished": plan.unfinished, **sizes}
        time = rfc3339(remains.clean_before_us) if remains.clean_before_us else None
        kept = {"may_hold_deleted": remains.may_hold_deleted, "clean_before": time}
        echo_json({"dry_run": dry_run, **removed, **kept})
    else:
        say(f"{'would remove' if dry_run else 'removed'} {summary()}")
        say(_describe(remains))
    if before_us is not None and before_us > remains.clean_before_us:
        raise click.ClickException(
            f"the kept backups may hold data that was deleted before {rfc3339(before_us)}. {_TO_REMOVE_IT}"
        )
    return 0


def _describe(remains: Remains) -> str:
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
        "events": manifest.events,  # the released name of `positions`
        "size_bytes": sum(segment.size for segment in manifest.segments()),
    }


def _row(summary: dict[str, Any]) -> list[str]:
    names = [summary.get(key) or "" for key in ("id", "state", "taken", "cluster", "chain")]
    return [*names, f"{summary.get('positions', 0):,}", _mib(summary.get("size_bytes", 0))]


def _mib(size: int) -> str:
    return f"{size / (1 << 20):,.1f}"
