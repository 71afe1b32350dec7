"""What the repository contract needs from a backend's test module, and shared helpers."""

from datetime import UTC, datetime
from typing import Protocol

from allsource import EventStreamRepository
from allsource.config.schema import Limits
from allsource.storage.model.events import NewEvent

BEGIN = datetime(2026, 1, 1, tzinfo=UTC)


class Clock:
    """The repository's wall clock, which a test can move forward and backward."""

    def __init__(self) -> None:
        self.now = BEGIN

    def __call__(self) -> int:
        return int(self.now.timestamp()) * 1_000_000 + self.now.microsecond


class RepositoryBackend(Protocol):
    """Opens a repository and injects faults into it."""

    def make(self, *, limits: Limits | None = None, clock: Clock | None = None) -> EventStreamRepository:
        """Return an unopened repository. Every call uses the same data."""
        ...

    async def kill(self, repository: EventStreamRepository) -> EventStreamRepository | None:
        """Abandon the repository as a killed process would, and reopen its data. None if nothing
        persists."""
        ...

    def reopens(self) -> bool:
        """Whether data outlives the `async with`."""
        ...


def new(count: int = 1, type: str = "Tested", data: object = None) -> list[NewEvent]:
    return [NewEvent.json(type, data if data is not None else i) for i in range(count)]


def sharing_a_partition(count: int) -> list[str]:
    return [f"part-{i}{{shared}}" for i in range(count)]
