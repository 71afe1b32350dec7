"""The relays of outboxes, as jobs of a worker."""

from collections.abc import AsyncIterator, Callable

from allsource.client import BlockingClient, Client
from allsource.client.blocking import BlockingConsumer
from allsource.outbox import Relay
from allsource.storage.model.errors import AllsourceError, InvalidRequest
from allsource.worker.targets import Job


def relay_target(client: Client, url: str, *, once: bool = False) -> Callable[[], AsyncIterator[Relay]]:
    """A target that opens the client, and runs a relay. Raises `InvalidRequest` for a wrong URL."""
    made = Relay(client, url, once=once)

    async def relay() -> AsyncIterator[Relay]:
        async with client:
            yield made

    return relay


def relay_beside(jobs: list[Job], url: str) -> Job:
    """A relay with the client of the first consumer, which cannot reach another cluster by mistake."""
    for job in jobs:
        if isinstance(job.value, BlockingConsumer):
            return Job("relay", _InClientsLoop(job.value._client, url))
        if job.consumer is not None and isinstance(client := job.consumer._access.store, Client):
            return Job("relay", Relay(client, url))
    raise InvalidRequest(
        "a worker's relay uses the client of a consumer, and the targets have none; run `allsource relay`"
    )


class _InClientsLoop:
    """A relay that runs in the thread of a blocking client."""

    def __init__(self, client: BlockingClient, url: str) -> None:
        self._thread = client._thread.connected()
        self._relay = Relay(client._target, url)

    @property
    def last_error(self) -> AllsourceError | None:
        return self._relay.last_error

    async def run(self) -> None:
        await self._thread.wait_async(self._relay.run())

    async def stop(self) -> None:
        async def stop() -> None:
            self._relay.stop()

        await self._thread.wait_async(stop())
