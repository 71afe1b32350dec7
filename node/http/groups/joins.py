"""Makes a join idempotent: every retry gets the same member, whichever node receives it.

A member's name consists of its node's id and a nonce. The first attempt that starts a member stores the
nonce in a receipt. A receipt has no space for the node's id, so the nonce ends with a hash of that id, and
a retry finds the node by hashing the id of each node.
"""

import os
from hashlib import blake2b

from allsource.cluster.protocol.requests import ClusterView, DescribeCluster
from allsource.config import server
from allsource.node.http.identity import Identity
from allsource.node.http.receipts import ReceiptSlot, receipt_key
from allsource.node.requests.internal import SubmitSystem, call
from allsource.storage.model.appends.receipts import Outcome, Receipt
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import stream_of_group

_RANDOM_DIGITS = 8


def new_nonce(node: str) -> str:
    """12 hexadecimal digits for the name of a member on this node."""
    return _nonce(os.urandom(_RANDOM_DIGITS // 2).hex(), node)


def _nonce(random: str, node: str) -> str:
    return random + blake2b(f"{random}{node}".encode(), digest_size=2).hexdigest()


class JoinReceipt:
    """The receipt of a join with this identity and body. Its methods return a member's node and nonce."""

    def __init__(
        self, submit: SubmitSystem, partitions: int, group: str, identity: Identity, body: bytes
    ) -> None:
        own = Identity(blake2b(body, key=identity.digest, digest_size=32).digest())
        partition = partition_of(stream_of_group(group), partitions)
        self._slot = ReceiptSlot(submit, partition, receipt_key(own, b""))

    async def earlier(self) -> tuple[str, str] | None:
        """The member that an earlier attempt started, even if that member has left since."""
        receipt = await self._slot.read()
        return None if receipt is None else await self._member(receipt)

    async def first(self, node: str, nonce: str) -> tuple[str, str]:
        """Record this member, unless a concurrent attempt has recorded its own."""
        own = Receipt(Outcome.JOINED, int(nonce, 16))
        stored = await self._slot.store(own)
        return (node, nonce) if stored == own else await self._member(stored)

    async def _member(self, receipt: Receipt) -> tuple[str, str]:
        """The member that a receipt names. If its node was removed from the cluster, this names the first
        node, which then tells the worker that the member is gone."""
        nonce = f"{receipt.detail:012x}"
        view = await call(self._slot.submit, DescribeCluster(), ClusterView)
        nodes: list[str] = [each["id"] for each in view.value["nodes"]] or [server.NAME]  # a database
        hosts = (node for node in nodes if _nonce(nonce[:_RANDOM_DIGITS], node) == nonce)
        return next(hosts, nodes[0]), nonce
