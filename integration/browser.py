"""A real browser for integration tests: headless Chromium, controlled over the DevTools protocol."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from allsource.cli.control.processes import until
from integration.harness import PATIENCE_S

PROGRAM = os.environ.get("CHROMIUM") or next(
    filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None
)
needs_browser = pytest.mark.skipif(PROGRAM is None, reason="needs Chromium on the PATH, or in $CHROMIUM")

_OPTIONS = (
    "--headless",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--remote-debugging-port=0",
)


class Page:
    """A page that is open."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._ids = count(1)

    async def run(self, script: str) -> Any:
        """Evaluate a JavaScript expression in the page. A promise is awaited."""
        answer = await self.call(
            "Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True
        )
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    async def until(self, condition: str) -> None:
        """Wait until a JavaScript expression is true."""
        async with asyncio.timeout(PATIENCE_S):
            while not await self.run(condition):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def call(self, method: str, **given: Any) -> Any:
        """Call a protocol method, ignoring the events that arrive meanwhile."""
        number = next(self._ids)
        await self._socket.send_json({"id": number, "method": method, "params": given})
        async with asyncio.timeout(PATIENCE_S):
            while (told := await self._socket.receive_json()).get("id") != number:
                pass
        assert "error" not in told, told
        return told["result"]


@asynccontextmanager
async def opened(url: str) -> AsyncIterator[Page]:
    """A browser with this page loaded. All its processes are stopped on exit."""
    assert PROGRAM is not None
    root = ["--no-sandbox"] if hasattr(os, "geteuid") and os.geteuid() == 0 else []
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        process = await asyncio.create_subprocess_exec(
            PROGRAM, *_OPTIONS, *root, f"--user-data-dir={profile}", url, stderr=subprocess.DEVNULL
        )
        told = Path(profile) / "DevToolsActivePort"
        try:
            await until(
                lambda: told.exists() and len(told.read_text().split()) == 2, PATIENCE_S, "Chromium"
            )
            port = told.read_text().split()[0]
            async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:
                async with http.get("/json/list") as answer:
                    (found,) = [one for one in await answer.json() if one["type"] == "page"]
                async with http.ws_connect(found["webSocketDebuggerUrl"]) as socket:
                    page = Page(socket)
                    await page.until(
                        f'document.readyState == "complete" && location.href.startsWith("{url}")'
                    )
                    yield page
        finally:
            process.terminate()
            await process.wait()
