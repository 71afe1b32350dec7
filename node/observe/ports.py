"""The monitors of a process's ports, which the listeners update and the status reports."""

from dataclasses import dataclass, field

from allsource.node.observe.certificate_watch import CertificateWatch
from allsource.node.observe.connection_limits import ConnectionLimits
from allsource.node.observe.insecure_callers import InsecureCallers
from allsource.node.observe.reloads import Reloads
from allsource.node.observe.token_watch import TokenWatch


@dataclass(frozen=True)
class PortMonitors:
    """Shared by all ports of a node, or of `allsource serve`."""

    certificates: CertificateWatch
    connection_limits: ConnectionLimits
    reloads: Reloads
    insecure_callers: InsecureCallers
    tokens: TokenWatch = field(default_factory=TokenWatch)
