"""Records a stop for the consumers whose handler blocks the event loop.

A member records its stop itself, so that its successor does not take the unfinished calls for a crash
(`client.consuming.claim`). With a blocked loop it cannot, so a thread does that on a connection of its own.
"""

import asyncio
import logging
import threading
from contextlib import suppress

from allsource.client import Client
from allsource.client.client import unopened_copy
from allsource.client.consuming.consumer import endings_of_attempts
from allsource.storage.model.errors import AllsourceError, MarkRefused
from allsource.storage.model.queries import MarksIn
from allsource.worker.targets import Job

BLOCKED_S = 1.0
"""The time that the members get to record a stop themselves."""

_Endings = dict[Client, list[tuple[int, MarksIn]]]

_log = logging.getLogger("allsource.worker")


class StopRecorder:
    """Ends the attempts that are still unfinished, once and in a thread of its own."""

    def __init__(self, jobs: list[Job]) -> None:
        self._jobs = jobs
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Any thread may call it. Cancel the jobs only after it has returned, because a cancelled job
        forgets its attempts and closes its client."""
        with self._lock:
            if self._thread is None:
                self._thread = threading.Thread(target=_record, args=[_endings(self._jobs)], daemon=True)
                self._thread.start()

    def join(self, timeout_s: float) -> None:
        if self._thread is not None and self._thread.is_alive():
            self._thread.join(timeout_s)


def _endings(jobs: list[Job]) -> _Endings:
    """The marks to store, by an unopened copy of each client."""
    endings: _Endings = {}
    for consumer in filter(None, (job.consumer for job in jobs)):
        if isinstance(client := consumer._access.store, Client) and (own := endings_of_attempts(consumer)):
            endings.setdefault(client, []).extend(own)
    return {unopened_copy(client): marks for client, marks in endings.items()}


def _record(endings: _Endings) -> None:
    for client, marks in endings.items():
        try:
            asyncio.run(_store(client, marks))
        except AllsourceError as error:
            _log.warning("the stop was not recorded, so other members may take it for a crash: %s", error)


async def _store(client: Client, endings: list[tuple[int, MarksIn]]) -> None:
    async def move(partition: int, marks: MarksIn) -> None:
        with suppress(MarkRefused):  # the member or its successor was first
            await client.move_marks(partition, marks)

    async with client:
        await asyncio.gather(*[move(*each) for each in endings])
