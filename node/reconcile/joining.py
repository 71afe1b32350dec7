"""Requests membership for a node that does not belong to a cluster yet.

Such a node has an empty data directory, and the nodes in its config file have rejected it because their
cluster does not list it. It sends `POST /v1/cluster/join`, signed with the cluster secret, to each of them
in turn until one accepts. The response is the cluster map that includes the node. The request is
idempotent: a known member gets the same map.

A wiped node asks too, although the answer is no until its old directory is replaced. It learns from that
answer that nothing else keeps it out. It says that it was wiped, and stops if its member has been removed.

Meanwhile the node must not found a cluster of its own. It serves only after it has met all founders or has
been added (`bootstrap`).
"""

import asyncio
import ssl
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import aiohttp
import msgspec
from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.sockets.http import connector, first_result, why_no_response
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.config.admin_key import rejects_secret, signed_headers
from allsource.storage.concurrency.event_loop import keep_running
from allsource.storage.model.errors import Corrupt

JOIN_PATH = "/v1/cluster/join"
WIPED_HEADER = "X-Allsource-Wiped"
"""Says that the cluster has had another data directory for the node that asks."""
TIMEOUT_S = 10.0
NEXT_S = 2.0
"""How long a request may be unanswered before the next address is asked too."""
PAUSE_S = 1.0
"""The pause between two rounds of requests to all addresses."""
ANSWER_BYTES_MAX = 8 << 20


class Joining:
    """The background task that asks to join. Nothing is sent before `ask` is called."""

    def __init__(
        self,
        addresses: Sequence[str],
        secret: str,
        about: Mapping[str, Any],
        log: FilteringBoundLogger,
        *,
        on_admitted: Callable[[ClusterMap], None],
        is_wiped: Callable[[], bool] = lambda: False,
        on_removed: Callable[[str], None] = lambda reason: None,
        certificates: NodeCertificates | None = None,
        previous_secret: str = "",
    ) -> None:
        """`addresses`: the HTTP addresses to ask, as `host:port`. `about`: the request's body.
        `on_admitted` receives the cluster map once this node has been added. `previous_secret` is for the
        members that reject `secret`. `is_wiped` returns whether the cluster has had another directory for
        this node. `on_removed` receives the reason if the cluster has since removed that member."""
        self._is_wiped = is_wiped
        self._was_told_wiped = False
        self._on_removed = on_removed
        self._refusals: dict[str, str] = {}
        """By address: the last reason why the request failed."""
        self._needs_replacement: dict[str, bool] = {}
        """By address: whether that reason was only the node's old directory."""
        self._addresses = list(addresses)
        self._secrets = [secret, previous_secret] if previous_secret else [secret]
        self._body = msgspec.json.encode(dict(about))
        self._log = log
        self._on_admitted = on_admitted
        self._certificates = certificates
        self._scheme = "http" if certificates is None else "https"
        self._task: asyncio.Task[None] | None = None

    def add_addresses(self, addresses: Sequence[str]) -> None:
        """Also send the request to these HTTP addresses."""
        self._addresses += [address for address in addresses if address not in self._addresses]

    def would_succeed(self) -> bool | None:
        """Whether a member would add this node if its old directory were replaced. None if unknown yet."""
        if any(self._needs_replacement.values()):
            return True
        return False if self._needs_replacement.keys() >= {*self._addresses} and self._task else None

    def ask(self) -> None:
        """Keep asking until the cluster adds this node. Further calls have no effect."""
        if self._task is None:
            self._log.info("the cluster already exists; asking to join it", ask=list(self._addresses))
            asking = keep_running(self._ask_all, "asking to join the cluster")
            self._task = asyncio.get_running_loop().create_task(asking, name="join the cluster")

    async def _ask_all(self) -> None:
        timeout = aiohttp.ClientTimeout(total=TIMEOUT_S)
        async with aiohttp.ClientSession(connector=connector(self._trust), timeout=timeout) as session:
            while True:
                admitted = await first_result(self._addresses, partial(self._ask_one, session), NEXT_S)
                if admitted is not None:
                    self._on_admitted(admitted)
                    return
                await asyncio.sleep(PAUSE_S)

    async def _ask_one(self, session: aiohttp.ClientSession, address: str) -> ClusterMap | None:
        try:
            for secret in self._secrets:
                headers = signed_headers(secret, "POST", JOIN_PATH, self._body)
                if self._was_told_wiped or self._is_wiped():
                    headers[WIPED_HEADER] = "1"
                async with session.post(
                    f"{self._scheme}://{address}{JOIN_PATH}",
                    data=self._body,
                    headers=headers,
                    ssl=self._trust() or True,
                ) as response:
                    body = await _read_body(response.content)
                if not rejects_secret(response.status, body):
                    break
            if response.status == 200:
                return ClusterMap.decode(body)
            refusal = _error_in(body)
            reason = str(refusal.get("message") or f"HTTP status {response.status}")
            needs_replacement = refusal.get("needs_replacement") is True
            self._was_told_wiped |= needs_replacement
            self._refused(address, reason, needs_replacement=needs_replacement)
            if refusal.get("removed") is True:
                self._on_removed(reason)
        except (aiohttp.ClientError, OSError, Corrupt) as error:
            self._refused(address, why_no_response(error))
        return None

    def _trust(self) -> ssl.SSLContext | None:
        """The current TLS context; None without TLS."""
        return None if self._certificates is None else self._certificates.now.asking

    def _refused(self, address: str, reason: str, *, needs_replacement: bool = False) -> None:
        self._needs_replacement[address] = needs_replacement
        if reason != self._refusals.get(address):
            self._refusals[address] = reason
            self._log.warning(
                "the request to join the cluster failed; retrying", asked=address, reason=reason
            )

    async def stop(self) -> None:
        """Cancel the task."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))


async def _read_body(content: aiohttp.StreamReader) -> bytes:
    """Read the whole body, up to `ANSWER_BYTES_MAX`. A single `read` returns only what has arrived."""
    body = b""
    while more := await content.read(ANSWER_BYTES_MAX - len(body)):
        body += more
    return body


def _error_in(body: bytes) -> dict[str, Any]:
    """The fields of an error response, if it is one."""
    try:
        document = msgspec.json.decode(body)
    except msgspec.DecodeError, UnicodeDecodeError:
        return {}
    return document if isinstance(document, dict) else {}
