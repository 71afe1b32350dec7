"""The client that the threads of a Django process share."""

from __future__ import annotations

import os
import threading
from dataclasses import dataclass, field
from typing import Any

from django.core.signals import setting_changed
from django.dispatch import receiver

from allsource.client import BlockingClient, Unavailable
from allsource.django.conf import client_options
from allsource.django.connections import Connections

_OPENING_S = 5.0


@dataclass
class _Shared:
    lock: threading.Lock = field(default_factory=lambda: threading.Lock())
    """Looked up late, because gevent may patch `threading` after this module is imported."""
    client: BlockingClient | None = None


_by_process: dict[int, _Shared] = {}
"""A forked child can use neither its parent's client nor its lock. Servers that fork in C run no hooks."""


def _client_with(options: dict[str, Any]) -> BlockingClient:
    client = BlockingClient(**options)
    client._handler_connections = Connections
    return client


def new_client() -> BlockingClient:
    """A client with the setting `ALLSOURCE` that is not open yet. Declare consumers with it, so that their
    module can be imported without a cluster. A worker opens and closes it."""
    return _client_with(client_options())


def get_client() -> BlockingClient:
    """The open client of this process, with the setting `ALLSOURCE`. Any thread may use it, and none should
    close it. Call this function for each use: it connects at the first call, and again after a fork.

    Raises as `Client.open` does, and then tries again at the next call.
    """
    shared = _by_process.get(os.getpid()) or _by_process.setdefault(os.getpid(), _Shared())
    if shared.client is not None:
        return shared.client
    options = client_options()
    if not shared.lock.acquire(
        timeout=options.get("timeout_s", _OPENING_S)
    ):  # an outage must not queue them
        raise Unavailable("the store cannot be reached: another thread is still trying to connect")
    try:
        if shared.client is None:
            client = _client_with(options)
            client.open()
            shared.client = client
        return shared.client
    finally:
        shared.lock.release()


@receiver(setting_changed)
def _follow_overridden_settings(*, setting: str, **_: Any) -> None:
    if setting == "ALLSOURCE" and (shared := _by_process.pop(os.getpid(), None)) and shared.client:
        shared.client.close()
