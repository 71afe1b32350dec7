"""A private network on one machine: a namespace for each node, a bridge, and cuts in either direction.

Needs Linux, root and `ip` (iproute2). The process first moves into its own network namespace, so that
nothing here touches the machine's real network. Everything disappears with the process, except the nodes'
namespaces, which `Lan` removes.

A cut drops packets silently, with no reset and no "unreachable" error. Each node has permanent neighbour
table entries for its peers, and a cut from a to b points a's entry for b at an unused MAC address.
"""

import ctypes
import os
import subprocess
from collections.abc import Sequence
from types import TracebackType

CLONE_NEWNET = 0x40000000
CLIENT_IP = "10.88.0.254"
NOBODY = "02:00:00:00:00:ff"
_CLIENT_MAC = "02:00:00:00:00:fe"


def own_network() -> None:
    """Move this process (and every child from now on) into an empty network namespace. Needs root."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNET):
        number = ctypes.get_errno()
        raise SystemExit(f"a network namespace of one's own needs root: {os.strerror(number)}")


class Lan:
    """A context manager for the nodes' namespaces, joined by a bridge to which the caller is also
    attached."""

    def __init__(self, node_ids: Sequence[str]) -> None:
        self.node_ids = tuple(node_ids)
        self.cuts: set[tuple[str, str]] = set()

    def ip_of(self, node_id: str) -> str:
        return f"10.88.0.{self.node_ids.index(node_id) + 1}"

    def namespace(self, node_id: str) -> str:
        return f"allsource-{os.getpid()}-{node_id}"

    def __enter__(self) -> Lan:
        _ip("link set lo up", "link add br0 type bridge")
        _ip(f"link set br0 address {_CLIENT_MAC} up", f"address add {CLIENT_IP}/24 dev br0")
        try:
            for node_id in self.node_ids:
                self._join(node_id)
        except BaseException:
            self._remove()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._remove()

    def _join(self, node_id: str) -> None:
        name, port = self.namespace(node_id), f"v-{node_id}"
        _ip(f"netns add {name}")
        _ip(f"link add {port} type veth peer name eth0 address {self._mac(node_id)} netns {name}")
        _ip(
            f"link set {port} master br0 up",
            f"neigh add {self.ip_of(node_id)} lladdr {self._mac(node_id)} dev br0",
        )
        _ip(
            "link set lo up",
            "link set eth0 up",
            f"address add {self.ip_of(node_id)}/24 dev eth0",
            f"neigh add {CLIENT_IP} lladdr {_CLIENT_MAC} dev eth0",
            *[
                f"neigh add {self.ip_of(other)} lladdr {self._mac(other)} dev eth0"
                for other in self.node_ids
                if other != node_id
            ],
            within=name,
        )

    def _mac(self, node_id: str) -> str:
        return f"02:00:00:00:00:{self.node_ids.index(node_id) + 1:02x}"

    def _remove(self) -> None:
        for node_id in self.node_ids:
            subprocess.run(
                ["ip", "netns", "delete", self.namespace(node_id)], stderr=subprocess.DEVNULL, check=False
            )

    def cut(self, a: str, b: str, *, one_way: bool = False) -> None:
        """Drop all packets from a to b and, unless `one_way`, from b to a."""
        self._point(a, b, NOBODY)
        if not one_way:
            self._point(b, a, NOBODY)

    def heal(self) -> None:
        """Remove all cuts."""
        for a, b in sorted(self.cuts):
            self._point(a, b, self._mac(b))

    def _point(self, a: str, b: str, mac: str) -> None:
        _ip(f"neigh replace {self.ip_of(b)} lladdr {mac} dev eth0", within=self.namespace(a))
        (self.cuts.add if mac == NOBODY else self.cuts.discard)((a, b))


def _ip(*commands: str, within: str | None = None) -> None:
    """Run several ip(8) commands in one batch."""
    where = [] if within is None else ["-n", within]
    done = subprocess.run(
        ["ip", *where, "-batch", "-"],
        input="\n".join(commands),
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise SystemExit(f"ip: {'; '.join(commands)}: {done.stderr.strip()}")
