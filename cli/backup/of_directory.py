"""Backs up and restores a store in a directory. Its backup is one checkpoint, with no manifest."""

import os
from pathlib import Path
from urllib.parse import quote

import click

from allsource.cli.backup.stores import S3
from allsource.cli.directory import open_directory
from allsource.cli.loop import run_loop
from allsource.cli.output import echo_json, say, to_type
from allsource.embedded.service import store_identity
from allsource.storage.engine import read_policies
from allsource.storage.files.checkpoint import read_checkpoint
from allsource.storage.files.format import STANDALONE, read_format
from allsource.storage.local_stores import DirectoryEngine, directory_address


def back_up_directory(url: str, destination: str) -> Path:
    """Take the checkpoint, and return its path."""
    if destination.startswith(S3):
        raise click.UsageError("the backup of a directory is a directory: upload it with a tool for S3")
    path = Path(os.path.abspath(destination))
    if path.resolve().is_relative_to(Path(directory_address(url).path).resolve()):
        raise click.UsageError(f"{path} is inside the store, and would be lost with it")

    async def take() -> None:
        async with open_directory(url) as store:
            await store.checkpoint(path)

    path.parent.mkdir(parents=True, exist_ok=True)
    run_loop(take())
    return path


def is_directory_backup(destination: str) -> bool:
    """Whether `back_up_directory` has written it."""
    path = Path(destination)
    format = read_format(path) if path.is_dir() else None
    return format is not None and format.checkpoint is not None and format.cluster_id == STANDALONE


async def confirmed_in(backup: Path) -> tuple[str, int]:
    """The id of a backup's store, and how many deletions a complete scavenge had covered by then."""
    format = read_format(backup)
    assert format is not None
    async with DirectoryEngine(backup) as engine:  # a checkpoint opens only for reading
        return store_identity(format.replica_id), await engine.confirmed_deletions()


def report_backup(path: Path, *, as_json: bool) -> None:
    _, taken, size = read_checkpoint(path)
    if as_json:
        echo_json({"path": str(path), "taken": taken, "size_bytes": size})
    else:
        say(f"the backup is complete: {size / 2**20:,.1f} MiB in {path}")


def restore_directory(backup: Path, data_dir: Path, *, as_json: bool) -> None:
    """Create a store from a backup, which stays as it is."""
    from allsource.storage.rocksdb.adoption import copy_checkpoint  # it needs RocksDB

    path = Path(os.path.abspath(data_dir))
    url = f"rocksdb://{quote(str(path))}"
    path.parent.mkdir(parents=True, exist_ok=True)
    copy_checkpoint(backup, path)

    async def adopt() -> bool:
        engine = DirectoryEngine(path, restore=True)
        engine.maintains = False
        async with engine:
            return (await read_policies(engine)).suspended

    is_suspended = run_loop(adopt())
    if as_json:
        echo_json({"address": url, "suspended": is_suspended})
        return
    say(f"restored {backup} as {url}. Repeat the deletions and erasures since the backup")
    if is_suspended:
        say(f"timers and retention wait for `{to_type('retention', 'resume', '--node', url)}`")
