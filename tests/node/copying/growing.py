"""A cluster whose last node gets a replica of every partition, as tables."""

import asyncio
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import structlog
from structlog.testing import LogCapture

from allsource.cluster.protocol.requests import ReadRows
from allsource.node.copying import sender
from allsource.node.running import start_node
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.rocksdb.copying.stream import Cursor
from tests.node.members import streams_in
from tests.support.copying import rows_of
from tests.support.nodes import DEADLINE_S, Nodes, apply, settings_in

FIRST = Cursor().encode()
PARTITIONS = 2
STREAMS = [stream for p in range(PARTITIONS) for stream in streams_in(p, 8, PARTITIONS)]


def data_of(stream: str) -> bytes:
    """Incompressible, so that a search of the files finds it. A partition has several batches."""
    return random.Random(stream).randbytes(80_000)


async def until(condition: Any) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


class Pages:
    """Records the requests for pages, and holds back all but a partition's first until `release`."""

    def __init__(self, monkeypatch):
        self.requests, self.held, self._is_open = [], [], False
        submit = sender.Sender.submit

        def holding(node, peer, request, reply):
            if isinstance(request, ReadRows):
                self.requests.append(request)
                if request.cursor != FIRST and not self._is_open:
                    self.held.append(lambda: submit(node, peer, request, reply))
                    return
            submit(node, peer, request, reply)

        monkeypatch.setattr(sender.Sender, "submit", holding)

    def release(self):
        self._is_open = True
        for submit in self.held:
            submit()


async def response_to(member, peer, request):
    response = asyncio.get_running_loop().create_future()
    member.tasks.copies.sender.submit(peer, request, response.set_result)
    return await response


class Growing(Nodes):
    def __init__(self, directory: Path, founders: int = 1, copy_bytes_min: int = 0) -> None:
        full = settings_in(directory, founders + 1, partitions=PARTITIONS, replication_factor=founders + 1)
        storage = replace(full.storage, copy_bytes_min=copy_bytes_min, catch_up_bytes_per_s=2 << 20)
        self.full = replace(full, storage=storage)
        super().__init__(replace(self.full, nodes=full.nodes[:-1], replication_factor=founders))
        self.new = full.nodes[-1].id
        self._log = LogCapture()

    async def __aenter__(self) -> Growing:
        await self.start()
        await self.settled()
        async with self.client() as client:
            for stream in STREAMS:
                event = NewEvent("T", data_of(stream), encoding=BINARY)
                await client.append(stream, event, labels=[f"of:{stream}"])
        await apply(self.full)
        self.settings = self.full
        return self

    async def __aexit__(self, *_: object) -> None:
        print(*self._log.entries, sep="\n")
        await self.stop()

    async def start(self, *node_ids: str) -> None:
        for node_id in node_ids or [node.id for node in self.settings.nodes]:
            log = structlog.wrap_logger(None, [self._log], structlog.make_filtering_bound_logger(0))
            self.running[node_id] = await start_node(self.settings, node_id, log.bind(node=node_id))

    def logged(self, event: str) -> list[Any]:
        return [line for line in self._log.entries if line["event"].startswith(event)]

    def member(self, node_id: str) -> Any:
        return self.running[node_id].parts.participation.member

    def storage(self, node_id: str) -> Any:
        return self.running[node_id].parts.storage

    def files_of_copies(self, node_id: str) -> list[Path]:
        return list(self.settings.node(node_id).data_dir.glob(".*/*/*"))

    async def votes(self) -> None:
        await until(lambda: self.member(self.new))
        await until(lambda: all(map(self.member(self.new).core.votes, range(PARTITIONS))))

    async def filled(self) -> None:
        """Wait until the new node votes, and has the rows of n1. No event and no file may be left over."""
        await self.votes()
        old, new = self.storage("n1"), self.storage(self.new)
        await until(lambda: all(rows_of(old, p) == rows_of(new, p) for p in range(PARTITIONS)))
        assert [fault for p in range(PARTITIONS) for fault in new.verify(p)] == []
        assert self.files_of_copies(self.new) == []
        async with self.client(self.new) as client:
            for stream in STREAMS:
                assert (await client.read_stream(stream)).events[0].data == data_of(stream)
