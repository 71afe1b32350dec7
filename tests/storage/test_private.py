"""Stored files are private to their user, regardless of the umask."""

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from allsource import open_repository
from allsource.storage.model.events import NewEvent


@pytest.fixture(autouse=True)
def _permissive_umask() -> Iterator[None]:
    """A umask that would give everyone access."""
    before = os.umask(0)
    yield
    os.umask(before)


def open_to_others(root: Path) -> list[str]:
    """The paths that other users can access, including the directory itself. Empty if they cannot enter
    it."""
    if not stat.S_IMODE(root.stat().st_mode) & 0o077:
        return []
    return [str(root), *(str(path) for path in root.rglob("*"))]


async def test_other_users_cannot_access_a_repository_or_its_checkpoint(tmp_path: Path) -> None:
    async with open_repository(f"rocksdb://{tmp_path / 'shop'}") as events:
        await events.append_to_stream("s", [NewEvent.json("T", 1)])
        await events.checkpoint(tmp_path / "monday")
    assert open_to_others(tmp_path / "shop") == []
    assert open_to_others(tmp_path / "monday") == []
    for name in ("LOCK", "FORMAT", "SYNCED"):
        assert stat.S_IMODE((tmp_path / "shop" / name).stat().st_mode) == 0o600


async def test_a_repository_is_private_in_an_existing_public_directory(tmp_path: Path) -> None:
    (public := tmp_path / "shop").mkdir(0o755)
    async with open_repository(f"rocksdb://{public}") as events:
        await events.append_to_stream("s", [NewEvent.json("T", 1)])
    assert [path for child in public.iterdir() for path in open_to_others(child)] == []
