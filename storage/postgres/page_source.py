"""What the modules that build pages use of `PostgresEngine`, which imports them."""

from collections.abc import Sequence
from typing import Any, Protocol

from allsource.storage.model.deletion.retention import StoredPolicies
from allsource.storage.model.reads.finding import Found, Search
from allsource.storage.model.reads.pages import PageRead
from allsource.storage.model.reads.subscriptions import EventSource


class PageSource(Protocol):
    """The engine documents these members."""

    @property
    def partition_count(self) -> int: ...

    @property
    def history(self) -> int: ...

    async def fetch(self, query: str, *arguments: Any) -> list[Any]: ...

    def source_of(self, read: PageRead) -> EventSource: ...

    async def check_history(self, read: PageRead) -> None: ...

    async def search_each(self, reads: Sequence[Search]) -> list[Found]: ...

    def lacks_suspension(self, stored: StoredPolicies, position: int) -> bool: ...
