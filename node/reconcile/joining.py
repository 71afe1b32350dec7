"""How a node that belongs to no cluster yet asks to be taken in.

It has an empty data directory, and the nodes of its file have refused it: they belong to a cluster, and it
is none of theirs. So it asks one after the other, over HTTP, to make it a member (`POST /v1/cluster/join`,
sealed with the nodes' key), until one has: the answer is the cluster map that names it. To ask again is
harmless, for a member that is known is given the same map.

What a node must not do is found a cluster of its own meanwhile: it takes no part before it has met all
founders or was taken in (`bootstrap`).
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import aiohttp
import msgspec
from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.config.admin_key import signed_headers
from allsource.storage.model.errors import Corrupt

JOIN_PATH = "/v1/cluster/join"
TIMEOUT_S = 10.0
PAUSE_S = 1.0
"""Between two rounds of asking everybody."""
ANSWER_BYTES_MAX = 8 << 20


class Joining:
    """See the module's page. Nothing happens before `ask`."""

    def __init__(
        self,
        doors: Sequence[str],
        secret: str,
        about: Mapping[str, Any],
        log: FilteringBoundLogger,
        *,
        taken_in: Callable[[ClusterMap], None],
        certificates: NodeCertificates | None = None,
    ) -> None:
        """`doors`: the HTTP addresses to ask, `host:port`. `about`: what the request says of this node."""
        self._refusals: dict[str, str] = {}
        """By door, why the cluster does not take this node in, as it said there last."""
        self._doors = list(doors)
        self._secret = secret
        self._body = msgspec.json.encode(dict(about))
        self._log = log
        self._taken_in = taken_in
        self._certificates = certificates
        self._scheme = "http" if certificates is None else "https"
        self._task: asyncio.Task[None] | None = None

    def add_addresses(self, doors: Sequence[str]) -> None:
        """Ask at these HTTP addresses too."""
        self._doors += [door for door in doors if door not in self._doors]

    def ask(self) -> None:
        """Ask until somebody takes this node in. Asks only once, however often it is called."""
        if self._task is None:
            self._log.info("the cluster exists already: asks to join it", ask=list(self._doors))
            self._task = asyncio.get_running_loop().create_task(self._ask_all(), name="join the cluster")

    async def _ask_all(self) -> None:
        timeout = aiohttp.ClientTimeout(total=TIMEOUT_S)
        async with aiohttp.ClientSession(timeout=timeout) as session:
            while True:
                for door in self._doors:
                    found = await self._ask_one(session, door)
                    if found is not None:
                        self._taken_in(found)
                        return
                await asyncio.sleep(PAUSE_S)

    async def _ask_one(self, session: aiohttp.ClientSession, door: str) -> ClusterMap | None:
        headers = signed_headers(self._secret, "POST", JOIN_PATH, self._body)
        try:
            async with session.post(
                f"{self._scheme}://{door}{JOIN_PATH}", data=self._body, headers=headers, ssl=self._trust()
            ) as answer:
                body = await _whole(answer.content)
                if answer.status == 200:
                    return ClusterMap.decode(body)
                self._refused(door, _message_in(body) or f"HTTP status {answer.status}")
        except (aiohttp.ClientError, TimeoutError, Corrupt) as error:
            self._refused(door, str(error) or type(error).__name__)
        return None

    def _trust(self) -> ssl.SSLContext | bool:
        """Whose answers count; True is aiohttp's word for the usual."""
        return True if self._certificates is None else self._certificates.now.asking

    def _refused(self, door: str, reason: str) -> None:
        if reason != self._refusals.get(door):
            self._refusals[door] = reason
            self._log.warning("is not taken into the cluster yet", asked=door, reason=reason)

    async def stop(self) -> None:
        """Ask no more."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))


async def _whole(content: aiohttp.StreamReader) -> bytes:
    """Everything, up to `ANSWER_BYTES_MAX`: to ask for so much gives what has arrived."""
    body = b""
    while more := await content.read(ANSWER_BYTES_MAX - len(body)):
        body += more
    return body


def _message_in(body: bytes) -> str:
    """The message of an error's body, empty if there is none."""
    try:
        found = msgspec.json.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return ""
    return str(found.get("message", "")) if isinstance(found, dict) else ""
