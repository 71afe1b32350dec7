"""The backups and exports that a user names for a receipt. Only the command can see them."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import click

from allsource.cli.backup.archive import Archive, Pruning
from allsource.cli.backup.of_directory import confirmed_in, is_directory_backup
from allsource.cli.backup.stores import S3
from allsource.cli.output import to_type
from allsource.cli.transfer.exporter.erasing import ExportedErasures
from allsource.client import Client, DataCopy, ErasureReceipt
from allsource.storage.model.deletion.erasure_receipt import ReceiptId
from allsource.storage.model.errors import AccessDenied, AllsourceError
from allsource.storage.model.printable import pluralize

_BACKUP, _EXPORT = "backup", "export"


class NamedCopies:
    """Raises an error for a name that holds no backup or export, so before anything is erased. A misspelt
    name would otherwise count as clear."""

    def __init__(self, backups: Sequence[str], exports: Sequence[Path]) -> None:
        self._backups = backups
        self._checkpoints = [Path(each) for each in backups if is_directory_backup(each)]
        self._archives = [Archive(each) for each in backups if not is_directory_backup(each)]
        self._exports = [ExportedErasures(path) for path in exports]
        for archive in self._archives:
            if not (archive.history() or archive.lost() or archive.retained().versions):
                raise click.UsageError(
                    f"{archive.destination} holds no backup; correct it, or leave it out"
                )

    def options(self) -> list[str]:
        """The options that name these copies."""
        backups = [word for each in self._backups for word in ("--backup", each)]
        return backups + [word for each in self._exports for word in ("--export", str(each.path))]

    async def added_to(self, receipt: ErasureReceipt, client: Client) -> ErasureReceipt:
        """The receipt with a copy for each name."""
        (deletions, until_us, _, _), view = ReceiptId.parse(receipt.receipt_id), await client.cluster()
        store = view["cluster_id"], view["founding_id"]
        backup_us = max(until_us, receipt.barrier_us)
        copies = [await asyncio.to_thread(_in_backups, each, store, backup_us) for each in self._archives]
        copies += [await _in_checkpoint(each, view["founding_id"], deletions) for each in self._checkpoints]
        copies += [await _in_export(each, client, until_us) for each in self._exports]
        return receipt._replace(copies=(*receipt.copies, *copies))


async def _in_checkpoint(path: Path, store: str, deletions: int) -> DataCopy:
    """A directory's backup is clear if a complete scavenge had covered the deletions when it was taken."""
    name = str(path)
    try:
        identity, confirmed = await confirmed_in(path)
    except AllsourceError as error:
        return DataCopy(_BACKUP, name, str(error), "delete it")
    if identity != store:
        problem = "it is a backup of another store, which this erasure has not reached"
        return DataCopy(_BACKUP, name, problem, "delete it")
    if confirmed < deletions:
        step = "once the store is clear, take a new backup, and delete this one"
        return DataCopy(_BACKUP, name, "it was taken before the data was removed", step)
    return DataCopy(_BACKUP, name)


def _in_backups(archive: Archive, store: tuple[str, str], until_us: int) -> DataCopy:
    name = archive.destination
    try:
        return DataCopy(_BACKUP, name, *_problem_of(archive, store, until_us))
    except (AllsourceError, OSError) as error:
        return DataCopy(_BACKUP, name, str(error), f"run `{to_type('backup', 'verify', name)}`")


def _problem_of(archive: Archive, store: tuple[str, str], until_us: int) -> tuple[str, str]:
    """The problem of a destination and its next step, which are empty if it is clear."""
    name, retained = archive.destination, archive.retained()
    manifests = [archive.manifest(*each) for each in archive.history()]
    if not all(manifest.is_of(*store) for manifest in manifests):
        return "it has backups of another cluster, which this erasure has not reached", "delete them"
    prune = to_type("backup", "prune", name, "--keep", 1, *["--purge-versions"] * name.startswith(S3))
    # The time of a backup is by another clock than the cluster's, so it must also have the newest record.
    has_record = all(
        any(segment.deletion.timestamp_us >= until_us for segment in manifest.segments())
        for manifest in manifests
    )
    remains = archive.remains(Pruning(backups=[], unfinished=[], files={}, spared=[]))
    has_files = bool(manifests or archive.lost())
    if until_us and has_files and not (has_record and remains.clean_before_us > until_us):
        full = to_type("backup", name, "--full")
        return (
            "it has files that were copied before the data was removed",
            f"once the replicas are clear, run `{full}`, and then `{prune}`; or let the old backups expire",
        )
    if retained.versions:
        problem = f"the bucket keeps {pluralize(len(retained.versions), 'old version')} of removed files"
        can_purge = all(version.id for version in retained.versions)
        return problem, f"run `{prune}`" if can_purge else "let a lifecycle rule expire them"
    if retained.uploads:
        return f"the bucket keeps {pluralize(retained.uploads, 'unfinished upload')}", "abort the uploads"
    if retained.unknown:
        problem = f"it is unknown whether the bucket keeps removed files: {'; '.join(retained.unknown)}"
        return problem, "allow the listing, or check the bucket yourself and leave it out"
    return "", ""


async def _in_export(export: ExportedErasures, client: Client, until_us: int) -> DataCopy:
    name = str(export.path)
    if not await export.is_of(client):
        problem = "it is an export of another store, which this erasure has not reached"
        return DataCopy(_EXPORT, name, problem, "delete it")
    try:
        if await export.holds_deleted_labels(client, until_us):
            problem = "it has labelled events that were deleted before an erasure by label could find them"
            return DataCopy(_EXPORT, name, problem, "replace it with a new export")
        if not await export.holds_erased(client):
            return DataCopy(_EXPORT, name)
    except AccessDenied as error:
        return DataCopy(_EXPORT, name, error.message, "ask for the receipt as a user who may export it")
    again = to_type("export", name, *await export.options(client))
    step = f"continue it with `{again}`, or replace it with a new export"
    return DataCopy(_EXPORT, name, "it has data that was erased after its export", step)
