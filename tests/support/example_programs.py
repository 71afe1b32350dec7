"""The example files of the repository, and a way to run the example programs."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from allsource.cli.control.cluster import ClusterProcess
from integration.harness import (
    CLIENT_SECRET,
    PATIENCE_S,
)
from tests.examples import README

EXAMPLES = README.parent / "examples"


async def start(program: list[str | Path], **environment: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        *program,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env={**os.environ, "ALLSOURCE_SECRET": CLIENT_SECRET, **environment},
    )


@asynccontextmanager
async def serving(cluster: ClusterProcess, port: int) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run the live page's server until it is killed."""
    program = [sys.executable, EXAMPLES / "live_page.py", *cluster.addresses]
    process = await start(program, PORT=str(port), PYTHONUNBUFFERED="1")
    try:
        assert process.stdout is not None
        async with asyncio.timeout(PATIENCE_S):
            assert b"Running on" in await process.stdout.readline()
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


EXAMPLE = README.parent / "config" / "three-nodes-tls.yaml"
