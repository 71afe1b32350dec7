"""Opens a client: waits for the first node, and fails early where waiting cannot help. It also keeps the
client with one cluster.

A node that is down may come up, so the client waits until its timeout. A node that rejects the client, or a
server that is not a node, will do the same later. The caller then gets that reason at once instead of a
timeout.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from allsource.client.cluster_map import Address
from allsource.client.connection import AlreadyConnected
from allsource.client.dialler import Dialler
from allsource.client.errors import ConnectionRefused
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import DiallerConfig
from allsource.cluster.protocol.origin import WRONG_CLUSTER, NoOriginCheck, Origin
from allsource.config.addresses import written_address
from allsource.config.text_file import is_quoted, trimmed
from allsource.storage.model.errors import AllsourceError, Unavailable

OTHERS_S = 0.5
"""After one node has rejected the client, the others that are down have this long to accept it, because an
operator may be rotating the secret node by node. One that is only slow has the client's whole timeout."""

COMPARE_S = 0.25
"""How long the other addresses have to answer after the first one, so that a client that is given nodes of
two clusters fails before its first call."""

_PERMANENT = frozenset(
    ("frame_too_large", "malformed", "tls", "tls_needed", "version", "wrong_cluster", "wrong_secret")
)
"""The protocol's codes for permanent rejections. Others, such as too many connections, are temporary."""


class TwoClusters(Exception):
    """The cause of a `ProtocolError`: a node belongs to another cluster than the first node that the client
    reached. It is not a subclass, because compiled code accepts no subclass of `ProtocolError`."""


class SameCluster(NoOriginCheck):
    """Refuses a node whose founding id is not `founding_id`: the given one, or else the first one seen.

    Two clusters that were founded from one file accept the same secret and `cluster_id`; their founding ids
    differ (`cluster.membership.founding`). A client that used both would write one stream in two places.
    """

    def __init__(self, founding_id: str) -> None:
        self.founding_id = founding_id
        self.is_given = bool(founding_id)

    def check_acceptor(self, node_id: str, origin: Origin | None) -> None:
        theirs = origin.founding_id if origin is not None else ""
        self.founding_id = self.founding_id or theirs
        if theirs in ("", self.founding_id):
            return
        if self.is_given:  # the caller has said which cluster counts, so its other nodes stay in use
            raise ProtocolError(
                WRONG_CLUSTER,
                f"node {node_id} belongs to the cluster with founding id {theirs}, not {self.founding_id}",
            )
        raise ProtocolError(
            WRONG_CLUSTER,
            f"node {node_id} belongs to another cluster (founding id {theirs}) than the one this client "
            f"reached first ({self.founding_id}). If the cluster was re-created on purpose, open a new "
            "client. Otherwise a node was wiped and has founded a second cluster: stop that node, and "
            "replace it with `allsource cluster replace`",
        ) from TwoClusters()


async def connect_to_one(
    seeds: Sequence[Address],
    dialler: Dialler,
    connected: asyncio.Event,
    wakeup: asyncio.Event,
    timeout_s: float,
    hint: str = "",
) -> None:
    """Dial until one node is connected. Raises `ConnectionRefused` or `Unavailable`.

    `wakeup` is set whenever a node connects or an address fails. `hint` is from `secret_hint`.
    """
    loop = asyncio.get_running_loop()
    end = loop.time() + timeout_s
    dialler.dial(seeds)
    while not connected.is_set():
        refused = [seed for seed in seeds if _is_permanent(dialler.failures.get(seed))]
        if len(refused) == len(seeds):
            break
        if refused and not any(
            isinstance(dialler.failures.get(seed), TimeoutError | None) for seed in seeds
        ):
            end = min(end, loop.time() + OTHERS_S)
        wakeup.clear()
        try:
            async with asyncio.timeout_at(end):
                await wakeup.wait()
        except TimeoutError:
            break
    if not connected.is_set():
        raise _why_not(seeds, dialler, timeout_s, hint)


async def compare_seeds(seeds: Sequence[Address], dialler: Dialler, wakeup: asyncio.Event) -> None:
    """Wait briefly until each address has answered or failed. Raises `ConnectionRefused` if they belong to
    two clusters."""
    with suppress(TimeoutError):
        async with asyncio.timeout(COMPARE_S):
            while not all(seed in dialler.failures or dialler.is_connected(seed) for seed in seeds):
                wakeup.clear()
                await wakeup.wait()
    if (error := two_clusters(dialler)) is not None:
        raise error


def dialling_with(secret: str, *, cluster_id: str, name: str) -> DiallerConfig:
    """White space around a secret, such as a file's last line break, is not part of it. Only a cluster's
    `{literal: ...}` keeps it, so the secret as given is tried second."""
    config = DiallerConfig.client(trimmed(secret) or secret, cluster_id=cluster_id, name=name)
    return config if config.token or config.secret == secret else replace(config, previous_secret=secret)


def secret_hint(secret: str) -> str:
    """What a file or a shell has probably added to a secret, as a clause for the error if it is wrong."""
    if is_quoted(trimmed(secret)):
        return "; the given secret is in quotes"
    return "; the given secret has a variable that was not expanded" if "${" in secret else ""


def two_clusters(dialler: Dialler) -> ConnectionRefused | None:
    """The error for all calls while a node of a second cluster answers; None if none does."""
    for (host, port), failure in dialler.failures.items():
        is_other = isinstance(failure.__cause__, TwoClusters) and not dialler.is_connected((host, port))
        if is_other and isinstance(failure, ProtocolError):
            return ConnectionRefused(f"{host}:{port}: {failure.message}", reason=failure.code)
    return None


def shut_out(dialler: Dialler) -> AllsourceError | None:
    """Why every node now rejects a client that was connected, for example a revoked token. None if some
    node may still accept it."""
    tried = [address for address, why in dialler.failures.items() if not isinstance(why, AlreadyConnected)]
    if not tried or not all(_is_permanent(dialler.failures[address]) for address in tried):
        return None
    return _why_not(tried, dialler, 0)


def _is_permanent(failure: Exception | None) -> bool:
    return isinstance(failure, ProtocolError) and failure.code in _PERMANENT


def _why_not(
    seeds: Sequence[Address], dialler: Dialler, timeout_s: float, hint: str = ""
) -> AllsourceError:
    reasons = dialler.reasons(seeds)
    for seed in seeds:
        failure = dialler.failures.get(seed)
        if isinstance(failure, ProtocolError) and failure.code in _PERMANENT:
            cause = hint if failure.code == "wrong_secret" else ""
            first = f"{written_address(*seed)}: {failure.message}{cause}"
            is_all = reasons == f"{written_address(*seed)}: {failure}"
            return ConnectionRefused(first if is_all else f"{first} (tried {reasons})", reason=failure.code)
    return Unavailable(f"no node could be reached within {timeout_s:g} s ({reasons})")
