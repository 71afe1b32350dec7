"""What a node's configuration, its users and its peers allow an append to do."""

from collections.abc import Callable
from dataclasses import dataclass, field

from allsource.config.schema import Limits
from allsource.node.requests.upgrade_gate import UpgradeGate
from allsource.node.requests.write.namespace_quota import NamespaceQuotas
from allsource.storage.upkeep.superseded_snapshots import NewSnapshots


@dataclass(frozen=True)
class AppendPolicy:
    """The restrictions on appends that do not come from the log."""

    limits: Limits
    upgrades: UpgradeGate
    control: int
    """The partition of the system streams, to which only nodes append."""
    tag_bytes_of: Callable[[str], int | None]
    """How many bytes a user may store under one tag, or None for no limit."""
    quotas: NamespaceQuotas = field(default_factory=NamespaceQuotas)
    snapshots: NewSnapshots = field(default_factory=NewSnapshots)
    """Learns of the accepted snapshots, which supersede earlier ones (rule 161)."""

    @property
    def allows_reserved(self) -> bool:
        """Whether users may create streams with reserved names."""
        return self.limits.reserved_streams == "allow"
