"""From an empty directory to a running cluster, with the commands that allsource itself prints."""

import asyncio
import contextlib
import json
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from integration.harness import PATIENCE_S, needs_curl, shell
from tests.examples import README, commands, fenced
from tests.support.command_line import ALLSOURCE

pytestmark = pytest.mark.usefixtures("_forks")


@contextlib.asynccontextmanager
async def launched_in(directory: Path) -> AsyncIterator[list[str]]:
    """Run `allsource launch` without arguments. Yields the commands that it suggests."""
    process = await asyncio.create_subprocess_exec(
        *ALLSOURCE, "launch", cwd=directory, stdout=subprocess.PIPE
    )
    assert process.stdout is not None
    suggested: list[str] = []
    try:
        async with asyncio.timeout(PATIENCE_S):
            while not suggested or not suggested[-1].endswith(" status"):
                line = (await process.stdout.readline()).decode()
                assert line, "launch ended before the cluster was ready"
                suggested += [line.strip()] if line.startswith("  ") else []
        yield suggested
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.communicate()
    assert process.returncode == 0


async def types_in(stream: str, directory: Path) -> list[str]:
    lines = await shell(f"allsource read {stream} --json", directory)
    return [json.loads(line)["type"] for line in lines.splitlines()]


@needs_curl
async def test_launch_in_an_empty_directory_keeps_its_events(tmp_path: Path) -> None:
    blocks = fenced(README.read_text(), "sh")
    (place,) = (number for number, block in enumerate(blocks) if block.startswith("pip install"))
    assert commands(blocks[place])[1].partition("#")[0].split() == ["allsource", "launch"]
    async with launched_in(tmp_path) as suggested:
        assert not any("--config" in line for line in suggested)
        await shell(" && ".join([*suggested, *commands(blocks[place + 1])]), tmp_path)
    config = (tmp_path / "allsource.yaml").read_bytes()
    async with launched_in(tmp_path):
        assert await types_in("hello", tmp_path) == ["Greeted", "Greeted"]
        assert await types_in("order-1", tmp_path) == ["OrderPlaced"]
    assert (tmp_path / "allsource.yaml").read_bytes() == config


async def test_a_drill_needs_no_file_and_leaves_none(tmp_path: Path) -> None:
    report = json.loads(await shell("allsource drill kill-node --rounds 1 --json", tmp_path))
    assert report["ok"]
    assert os.listdir(tmp_path) == []  # `shell` puts temporary files here too


@needs_curl
async def test_the_first_user_can_append_over_tls(tmp_path: Path) -> None:
    said = await shell("allsource init --hosts localhost,127.0.0.2,127.0.0.3", tmp_path)
    launch, *steps = [line.strip() for line in said.splitlines() if line.startswith("  ")]
    assert launch == "allsource launch"
    async with launched_in(tmp_path) as suggested:
        await shell(" && ".join([*steps, *suggested]), tmp_path)
        assert await types_in("hello", tmp_path) == ["Greeted"] * 4
        (curl,) = (line for line in steps if line.startswith("curl"))
        assert json.loads(await shell(curl, tmp_path, ALLSOURCE_SECRET="wrong"))["error"] == "unauthorized"
