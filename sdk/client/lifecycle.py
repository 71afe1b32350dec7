"""The life of a client: opened once, closed once, and between the two a place from which calls start.

`client` has the calls themselves.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Iterable, Mapping
from dataclasses import replace
from types import TracebackType
from typing import Self

from allsource.client import arguments
from allsource.client.calls import Call
from allsource.client.cluster_map import Address
from allsource.client.dialler import Dialler
from allsource.client.dispatch import Dispatcher
from allsource.client.errors import ClientClosed
from allsource.client.inflight import InflightLimit
from allsource.client.opening import compare_seeds, connect_to_one, shut_out, two_clusters
from allsource.client.same_cluster import SameCluster
from allsource.cluster.protocol.handshake import DiallerConfig
from allsource.cluster.protocol.requests import Request
from allsource.storage.model.arguments import flag, seconds, whole_number
from allsource.storage.model.errors import InvalidRequest

_READ_ROOM = 16_384


class ClientLife:
    """What stands behind the calls of a `Client`, whose page says what the arguments are."""

    def __init__(
        self,
        addresses: str | Iterable[str],
        *,
        secret: str,
        cluster_id: str,
        name: str,
        timeout_s: float,
        inflight_max: int,
        inflight_bytes_max: int,
        compression: bool,
        tls: ssl.SSLContext | None,
        founding_id: str = "",
    ) -> None:
        self._seeds = arguments.seeds(addresses)
        self._cluster = SameCluster(arguments.name_of("founding_id", founding_id))
        config = DiallerConfig.client(
            arguments.secret_of(secret, tls),
            cluster_id=arguments.name_of("cluster_id", cluster_id),
            name=arguments.name_of("name", name),
        )
        self._config = replace(config, origins=self._cluster)
        self._timeout_s = seconds("timeout_s", timeout_s, arguments.TIMEOUT_S_MAX)
        self._gate = InflightLimit(
            whole_number("inflight_max", inflight_max),
            whole_number("inflight_bytes_max", inflight_bytes_max),
        )
        self._compress = flag("compression", compression)
        self._tls = arguments.tls_of(tls)
        self._dispatcher: Dispatcher | None = None
        self._dialler: Dialler | None = None

    async def open(self) -> None:
        """Connect to at least one node. A client can be opened only once.

        Raises `ConnectionRefused` at once for a wrong secret, a wrong cluster or two clusters. Raises
        `Unavailable`, with the reason for each address, if no node is reachable within the timeout.
        """
        if self._dispatcher is not None:
            raise InvalidRequest("a client is opened once; make a new one to connect again")
        news = asyncio.Event()

        def changed() -> None:
            dispatcher.refuse_calls(two_clusters(dialler))
            news.set()

        def learned(members: Mapping[str, Address]) -> None:
            dialler.dial_members(members)
            changed()

        dispatcher = Dispatcher(self._gate, learned, lambda: shut_out(dialler))
        dialler = Dialler(self._config, dispatcher, changed, self._tls)
        self._dispatcher, self._dialler = dispatcher, dialler
        try:
            await connect_to_one(self._seeds, dialler, dispatcher.connected, news, self._timeout_s)
            if not self._cluster.is_given:
                await compare_seeds(self._seeds, dialler, news)
        except BaseException:  # also on cancellation, after which nobody would call `close`
            await self.close()
            raise

    async def close(self) -> None:
        """Close every connection. Calls in flight are rejected, or raise `OutcomeUnknown` if they were
        sent."""
        if self._dispatcher is not None:
            self._dispatcher.close()
        if self._dialler is not None:
            await self._dialler.close()

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    # -- what calls need

    async def _start(self, request: Request, partition: int, wait_s: float, *, local: bool) -> Call:
        dispatcher = self._open_dispatcher()
        if not self._gate.try_enter(_READ_ROOM):
            wait_s = await self._wait_for_room(_READ_ROOM, wait_s)
        return dispatcher.start(request, partition, timeout_s=wait_s, size=_READ_ROOM, local=local)

    async def _wait_for_room(self, size: int, wait_s: float) -> float:
        """Wait for the in-flight limit, and return what is left of `wait_s`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        await self._gate.enter(size, deadline)
        return max(0.0, deadline - loop.time())

    def _open_dispatcher(self) -> Dispatcher:
        if self._dispatcher is None:
            raise ClientClosed("this client is not open: use `async with`, or `await client.open()`")
        self._dispatcher.check_usable()
        return self._dispatcher
