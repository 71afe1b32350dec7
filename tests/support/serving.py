"""Runs the server of `allsource serve` in the test's event loop."""

from contextlib import asynccontextmanager

import structlog

from allsource.cli.serve.server import Server
from allsource.config.schema import AuthSettings
from allsource.config.server import ServerSettings


@asynccontextmanager
async def serving(url, *, port=0, read_only=False, **settings):
    """A running `Server`, which has created its store if necessary. `base` is its URL."""
    log = structlog.get_logger("allsource.serve")
    settings.setdefault("auth", AuthSettings(anonymous="allow"))
    server = Server(url, ServerSettings(**settings), "127.0.0.1", port, log, read_only=read_only)
    async with server.running():
        server.base = f"http://127.0.0.1:{server.http.port}"
        yield server
