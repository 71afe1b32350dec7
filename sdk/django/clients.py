"""The clients of a Django process, which follow overridden settings and test databases."""

from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial, wraps
from typing import Any
from weakref import WeakSet

from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.db.backends.base.creation import BaseDatabaseCreation
from django.dispatch import receiver

from allsource.client import BlockingClient, Client, InvalidRequest
from allsource.client.arguments import database_of
from allsource.common.blocking.lazy_thread import Attempt, LazyThread
from allsource.django.conf import configured_options, isolated
from allsource.django.connections import Connections
from allsource.django.isolation import NoTestDatabase, current_names, is_test_run

_shared: dict[str, BlockingClient] = {}
"""The client of `get_client`. `setdefault` stores it without a lock, which a fork could leave held."""
_threads: WeakSet[_FollowingThread] = WeakSet()


class _FollowingThread(LazyThread):
    """Chooses the store for each connection. A module creates its client before a test run begins."""

    def __init__(self, client: Client, options: dict[str, Any], stall_s: float, *, is_shared: bool) -> None:
        super().__init__(client._reconnect, client.close, stall_s)
        self._client, self._first_options, self._is_shared = client, options, is_shared
        self._was_opened = False
        self._options: dict[str, Any] = {}
        """Those of the last connection."""
        self._checked_names: dict[str, str] | None = None

    def open(self) -> None:
        if self._is_shared:
            raise InvalidRequest("the client of get_client() is open and shared; use it without `with`")
        self._was_opened = self._was_opened or not self.is_connected
        with suppress(NoTestDatabase):  # a runner imports modules before it creates the databases
            super().open()

    def _connection(self) -> Attempt:
        if not self.is_closed and not (self.is_connected and self._checked_names == _names_in_tests()):
            self._choose_store()
        return super()._connection()

    def follow_setting(self) -> None:
        """Choose the store again at the next call."""
        self._checked_names = {}
        if not self._was_opened:
            self.disconnect()

    def _setting(self) -> dict[str, Any]:
        """A client that the program has opened keeps its first setting, unless only the current one is
        meant for tests."""
        if not self._was_opened:
            return configured_options()
        with suppress(ImproperlyConfigured):
            if configured_options().get("for_tests") and not self._first_options.get("for_tests"):
                return configured_options()
        return self._first_options

    def _choose_store(self) -> None:
        options = isolated(self._setting())
        if options != self._options:
            if self.is_connected:
                self.disconnect()
            self._connect, self._options = partial(self._client._reconnect, **options), options
        self._checked_names = _names_in_tests()
        if is_test_run():
            _release_test_databases()


def _names_in_tests() -> dict[str, str] | None:
    return current_names() if is_test_run() else None


def _client(*, is_shared: bool) -> BlockingClient:
    options = configured_options()
    client = BlockingClient(**{name: value for name, value in options.items() if name != "for_tests"})
    client._handler_connections = Connections
    thread = _FollowingThread(client._target, options, client._thread._stall_s, is_shared=is_shared)
    client._thread = thread
    _threads.add(thread)
    return client


def new_client() -> BlockingClient:
    """A client with the setting `ALLSOURCE` that connects at its first use. Declare consumers with it, so
    that their module can be imported without a cluster."""
    return _client(is_shared=False)


def get_client() -> BlockingClient:
    """The connected client of this process, with the setting `ALLSOURCE`. Any thread may use it, and none
    should close it.

    Raises as `Client.open` does, and then tries again at the next call.
    """
    client = _shared.get("client") or _shared.setdefault("client", _client(is_shared=True))
    if client._thread.is_closed:  # a forked child may close what it has inherited
        client = _shared["client"] = _client(is_shared=True)
    with suppress(NoTestDatabase):  # only a call needs the database
        client._thread.connected()
    return client


@receiver(setting_changed)
def _follow_overridden_settings(*, setting: str, **_: Any) -> None:
    if setting == "ALLSOURCE":
        _shared.clear()
        for thread in list(_threads):
            thread.follow_setting()


@cache
def _release_test_databases() -> None:
    """PostgreSQL neither copies nor drops a database that has connections, and Django has no hook there."""

    def after_disconnecting(method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def call(*arguments: Any, **options: Any) -> Any:
            for thread in list(_threads):
                if database_of(thread._client._database):
                    thread.disconnect()
            return method(*arguments, **options)

        return call

    for name in ("clone_test_db", "destroy_test_db"):
        setattr(BaseDatabaseCreation, name, after_disconnecting(getattr(BaseDatabaseCreation, name)))
