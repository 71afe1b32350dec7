"""A repository on the engine of a database's client, for tests that write events and look inside."""

from allsource import EventStreamRepository
from allsource.database.store import Store


class StoreRepository(EventStreamRepository):
    """It takes the arguments of `Store`, whose attributes can be read through it."""

    def __init__(self, url, **options):
        super().__init__(Store(url, **options))

    def __getattr__(self, name):
        return getattr(self._engine, name)
