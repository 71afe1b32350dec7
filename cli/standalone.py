"""What commands ask a standalone store directly, where they would ask a node's HTTP API.

A *standalone* store has no nodes. It is a PostgreSQL database (`database`) or a directory (`directory`).
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

from allsource.client import Mark
from allsource.client.arguments import embedded_of
from allsource.storage.embedded.move_record import Move
from allsource.storage.model.answers import ScavengeResult
from allsource.storage.model.cleanup.retention_plan import Expired
from allsource.storage.model.deletion.retention import Policies, StoredPolicies

_HOW_TO_CREATE = "An application's client creates the store, and so do `allsource append` and `import`"


class Standalone(Protocol):
    """An open store."""

    @property
    def description(self) -> str: ...

    @property
    def partition_count(self) -> int: ...

    async def view(self) -> dict[str, Any]:
        """The fields of `Client.cluster`, also after a move, with `server_version`, `events_bytes`,
        `stored_bytes` and `timers_late_ms`."""

    async def why_read_only(self) -> str:
        """Why it accepts no writes, apart from a move; or ""."""

    # -- deleting

    async def policies(self) -> StoredPolicies: ...

    async def expired_under(self, policies: Policies) -> list[Expired]:
        """What these policies would delete now, and what consumer groups hold back."""

    async def scavenge(self) -> ScavengeResult: ...

    async def unpurged(self) -> int:
        """How many deletions have happened since its files were purged."""

    # -- moving

    @property
    def lease_s(self) -> float:
        """For how long another process may read without looking for a move."""

    async def move(self) -> Move | None: ...

    async def replace_move(self, old: Move | None, new: Move | None) -> bool:
        """Begin, advance or abandon a move. Returns False if `old` is not the stored one."""

    async def marks(self, prefixes: Sequence[str], *, others: bool = False) -> list[tuple[int, Mark]]:
        """The marks with one of the prefixes, or all `others`, each with its partition."""

    async def outboxes(self) -> dict[str, tuple[str | None, int, bool]]:
        """For each schema beside the store that has an outbox: its id, its number of rows, and whether the
        relay has put one on hold."""

    def stream_names(self) -> AsyncIterator[str]:
        """The names of all streams, including the deleted ones."""

    async def times_us(self) -> tuple[int, int]:
        """The times of the oldest and of the newest event, including system records; zeros without any."""

    async def size_of(self, prefixes: Sequence[str]) -> int:
        """An upper bound on the size that a cluster counts for the streams with these prefixes."""

    async def survey(self, event_bytes_max: int) -> tuple[int, str | None, bool]:
        """The number of events, a stream with an event above the limit, and whether this user may record a
        move."""


def open_standalone(url: str) -> AbstractAsyncContextManager[Standalone]:
    """Open the store at an address. It fires no timers, and does not scavenge in the background."""
    if embedded_of(url):
        from allsource.cli.directory import open_directory  # each kind loads only its own engine

        return open_directory(url)
    from allsource.cli.database import open_database

    return open_database(url)


async def require_store(url: str, advice: str = _HOW_TO_CREATE) -> None:
    """Raise `NotFound` if opening the store would create it."""
    if embedded_of(url):
        from allsource.cli.directory import require_directory

        require_directory(url, advice)
    else:
        from allsource.cli.database import require_schema

        await require_schema(url, advice)
