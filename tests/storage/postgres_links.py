"""A bad link to a PostgreSQL server. It runs in the test's event loop."""

import asyncio
from contextlib import closing, suppress


class Link:
    """A TCP port that leads to the server, and slows, delays or loses what passes."""

    def __init__(self, server):
        self.bytes_per_s = None
        """The rate towards the server, which all connections share."""
        self.delays = {}
        """By text, the seconds for which each request with it is late."""
        self.uploaded, self.lost = bytearray(), 0
        self._path = f"{server.directory}/.s.PGSQL.5432"
        self._losses, self._uplink, self._tasks = {}, asyncio.Lock(), []

    def lose(self, text, *, is_response=False):
        """The next connection that carries the text goes silent in that direction, and stays open."""
        self._losses[is_response] = text

    async def __aenter__(self):
        self._listener = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        port = self._listener.sockets[0].getsockname()[1]
        self.url = f"postgresql://postgres@127.0.0.1:{port}/postgres?sslmode=disable"
        return self

    async def __aexit__(self, *_):
        self._listener.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, requests, client):
        self._tasks.append(asyncio.create_task(self._serve(requests, client)))

    async def _serve(self, requests, client):
        with closing(client):
            responses, server = await asyncio.open_unix_connection(self._path)
            with closing(server):
                await asyncio.gather(
                    self._copy(requests, server, False), self._copy(responses, client, True)
                )

    async def _copy(self, source, sink, is_response):
        with closing(sink), suppress(OSError):
            while data := await source.read(4096):
                if is_response in self._losses and self._losses[is_response] in data:
                    del self._losses[is_response]
                    self.lost += 1
                    await asyncio.Event().wait()
                if not is_response:
                    await self._upload(data)
                sink.write(data)

    async def _upload(self, data):
        self.uploaded += data
        await asyncio.sleep(sum(seconds for text, seconds in self.delays.items() if text in data))
        if self.bytes_per_s:
            async with self._uplink:
                await asyncio.sleep(len(data) / self.bytes_per_s)
