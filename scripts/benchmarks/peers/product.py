"""allsource: three nodes with the settings of config/three-nodes.yaml."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from allsource.cli.control.scratch import copy_config
from allsource.client import Event, EventBatch, NewEvent, WrongExpectedVersion
from allsource.node.compiled import loading
from scripts.benchmarks.peers.system import Conflict, System
from scripts.benchmarks.shared import THREE_NODES, running


class Allsource(System):
    name = "allsource"

    def __init__(self) -> None:
        self.description = (
            f"Three {'compiled' if loading.usable() else 'pure-Python'} nodes with 32 partitions. An append"
            " is acknowledged after an fsync on a majority, and a retry is deduplicated. Reads are"
            " linearizable, or `local` in the row without a quorum. Batches and scans use `EventBatch`. The"
            " killed node leads a third of the partitions."
        )

    async def start(self, directory: Path, stack: AsyncExitStack) -> None:
        config = copy_config(THREE_NODES, directory)
        self._cluster, self._client = await stack.enter_async_context(running(config))

    async def append(self, worker: int, stream: str, version: int, kind: str, data: bytes) -> int:
        try:
            await self._client.append(stream, NewEvent(kind, data), version)
        except WrongExpectedVersion as error:
            raise Conflict(stream) from error
        return version + 1

    async def append_labelled(
        self, worker: int, stream: str, version: int, kind: str, data: bytes, label: str
    ) -> int:
        await self._client.append(stream, NewEvent(kind, data), version, labels=[label])
        return version + 1

    async def append_batch(
        self, worker: int, stream: str, version: int, kinds: Sequence[str], data: Sequence[bytes]
    ) -> int:
        await self._client.append(stream, EventBatch(kinds, data), version)
        return version + len(data)

    async def read(self, worker: int, stream: str, limit: int) -> Sequence[Event]:
        return (await self._client.read_stream(stream, limit=limit)).events

    async def read_without_quorum(self, worker: int, stream: str, limit: int) -> Sequence[Event]:
        return (await self._client.read_stream(stream, limit=limit, consistency="local")).events

    def data_of(self, event: Event) -> bytes:
        return event.data

    async def scan(self) -> AsyncIterator[int]:
        async for page in self._client.scan_pages():
            yield len(page.batch().data)

    async def version(self, stream: str) -> int:
        return (await self._client.stream_info(stream)).current_version

    async def kill_leader(self) -> None:
        self._cluster.nodes[self._cluster.ids[0]].kill()
