"""Chooses the replicas that a node copies again, because it cannot write its log (rule 57).

Such a node receives no deletion records, so it keeps the events that its peers have removed. A replica is
*oversized* if it is much larger than the peers' replicas. A new copy frees the difference. The node then
catches up, and scavenges its other replicas itself.
"""

from collections.abc import Collection

from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.space import RESERVES_KEPT, SMALL_BYTES, Space

_SHARE_MAX = 2 / 3
"""Two measurements of the same data can differ this much, because each may be wrong by a fifth."""


def to_copy_again(
    inventory: Inventory, node: str, partitions: Collection[int], space: Space, unused_bytes: int
) -> list[int]:
    """The fewest oversized replicas among the node's `partitions` whose new copies fit (rule 54), beside
    what the other replicas have missed. Empty if no choice fits. `space` is that of the node's machine, and
    `unused_bytes` is its free space including the working space."""
    if space.is_checkpointed:
        return []
    sizes = {p: size for p in partitions if (size := _size_elsewhere(inventory, p, node)) is not None}
    gains = {p: inventory.bytes_at(p, node) - size for p, size in sizes.items()}
    missed = -sum(min(0, gain) for gain in gains.values())
    oversized = [p for p in sizes if sizes[p] < _SHARE_MAX * inventory.bytes_at(p, node)]
    oversized.sort(key=lambda p: -gains[p])

    def leaves(reserves: int, chosen: list[int]) -> bool:
        after = space.with_more(missed - sum(gains[p] for p in chosen))
        unused = unused_bytes + after.free - space.free
        # The working space is never larger than the store.
        return max(after.available, unused - after.stored) >= reserves * space.reserve

    for count in range(len(oversized) + 1):
        if leaves(RESERVES_KEPT, oversized[:count]):
            return oversized[:count]
    small = [p for p in oversized if sizes[p] <= SMALL_BYTES]
    return small if leaves(1, small) else []


def _size_elsewhere(inventory: Inventory, partition: int, node: str) -> int | None:
    """The size of the largest replica that another node serves. None if it is unknown."""
    held = inventory.replicas.get(partition, {})
    others = [held[other] for other in held if other != node and inventory.serves(partition, other)]
    if not any(each.leads for each in others) or any(each.is_estimate for each in others):
        return None
    return max(each.bytes for each in others)
