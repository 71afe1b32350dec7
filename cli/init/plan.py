"""The nodes of a new cluster, and the text of its config file."""

import ipaddress
import json
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple
from uuid import uuid4

import yaml

from allsource.cli.control.ports import LOOPBACK, free_ports
from allsource.config.machines import AUTO_PROCESSES_MAX, process_id
from allsource.config.schema import NODES_MAX
from allsource.config.values import AUTO, NODE_IN_PATH, Host, Processes, is_loopback

DEFAULT_NAME = "allsource"
DEFAULT_NODES = 3
PORT, HTTP_PORT = 7101, 8101
"""The ports of a machine's first node."""

PROCESSES = Processes(NODES_MAX)

USERS_FILE = "users.yaml"
TLS_FILES = {
    "cert": f"certs/{NODE_IN_PATH}.pem",
    "key": f"certs/{NODE_IN_PATH}.key",
    "peer_ca": "certs/nodes-ca.pem",
    "ca": "certs/clients-ca.pem",
}

_SECRET_BYTES = 32
_PARTITIONS_MIN = 32
_LEADERS_PER_NODE = 4
"""With at least this many partitions for each node, the nodes' loads differ by a quarter at most."""
_CORES_ASSUMED = 8
"""The size of a machine with `processes: auto`, for choosing the partitions."""


class PlannedNode(NamedTuple):
    """An entry of the config file: a node or a machine, and its advertised address."""

    id: str
    host: str
    port: int
    http_port: int
    processes: int = 0
    """As in `NodeSettings`."""

    @property
    def tls_files(self) -> list[str]:
        """The certificates and the keys that its nodes need, relative to the config file."""
        ids = [process_id(self.id, number) for number in range(1, reserved(self.processes) + 1)]
        paths = (path.replace(NODE_IN_PATH, node_id) for path in TLS_FILES.values() for node_id in ids)
        return list(dict.fromkeys(paths))


def reserved(processes: int) -> int:
    """The most nodes that an entry with this value of `processes` runs."""
    return AUTO_PROCESSES_MAX if processes == AUTO else max(1, processes)


@dataclass(frozen=True)
class Plan:
    """A cluster to create."""

    name: str
    nodes: tuple[PlannedNode, ...]
    user: str = ""
    """The first user. A cluster without one has neither TLS nor authentication."""

    @property
    def is_local(self) -> bool:
        """Whether all nodes run on this machine."""
        return all(is_loopback(node.host) for node in self.nodes)

    @property
    def partitions(self) -> int:
        """A power of two that gives every node several partitions to lead."""
        nodes = sum(
            _CORES_ASSUMED if node.processes == AUTO else node.processes or 1 for node in self.nodes
        )
        wanted = _LEADERS_PER_NODE * min(nodes, NODES_MAX)
        return max(_PARTITIONS_MIN, 1 << (wanted - 1).bit_length())


def local_plan(count: int = DEFAULT_NODES, name: str = DEFAULT_NAME, processes: int = 0) -> Plan:
    """A cluster on free loopback ports."""
    return Plan(name, _on_free_ports([LOOPBACK] * count, processes))


def hosts_plan(hosts: Sequence[str], name: str, user: str, processes: int = 0) -> Plan:
    """A cluster with TLS and users, with one entry for each host."""
    if all(map(is_loopback, hosts)):
        return Plan(name, _on_free_ports(hosts, processes), user)
    nodes = (
        PlannedNode(f"n{number}", host, PORT, HTTP_PORT, processes) for number, host in enumerate(hosts, 1)
    )
    return Plan(name, tuple(nodes), user)


def _on_free_ports(hosts: Sequence[str], processes: int) -> tuple[PlannedNode, ...]:
    ports = iter(sorted(free_ports(2 * len(hosts), span=reserved(processes))))
    return tuple(
        PlannedNode(f"n{number}", host, next(ports), next(ports), processes)
        for number, host in enumerate(hosts, 1)
    )


def parse_hosts(text: str) -> list[str]:
    """The hosts in a comma-separated list. Raises `ValueError` with a message for the user."""
    hosts = [_parse_host(word.strip()) for word in text.split(",")]
    if len(hosts) > NODES_MAX:
        raise ValueError(f"found {len(hosts)} hosts; a cluster has at most {NODES_MAX} nodes")
    remote = [host for host in hosts if not is_loopback(host)]
    if remote and len(remote) < len(hosts):
        local = next(host for host in hosts if host not in remote)
        raise ValueError(f"{remote[0]} cannot reach {local}; use the name that other machines know it by")
    for host in remote:
        if remote.count(host) > 1:
            raise ValueError(f"{host} is listed twice; list each machine once")
    return hosts


def _parse_host(word: str) -> str:
    """A host in its canonical form."""
    if not word:
        raise ValueError("a host is empty; separate the hosts with single commas, as in a,b,c")
    bare = word[1:-1] if word.startswith("[") and word.endswith("]") else word
    try:
        Host().parse(bare)
    except ValueError:
        raise ValueError(
            f"found {word!r}; allowed: {Host.allowed}, without a scheme or port (ports are in the file)"
        ) from None
    address = address_of(bare)
    if address is None:
        return bare.lower().removesuffix(".")
    if address.is_unspecified or address.is_multicast or "%" in bare:
        raise ValueError(f"other machines cannot connect to {word}; use the machine's name or address")
    return str(address)


def address_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """The IP address that `host` spells, or None for a name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def config_text(plan: Plan) -> str:
    """The config file, with a new cluster id and new secrets."""
    lines = [
        "# An allsource cluster. Commands find this file in the current directory or in $ALLSOURCE_CONFIG.",
        "# `allsource config check` prints every setting. Paths are relative to this file.",
        "",
        f"cluster_name: {_scalar(plan.name)}",
        f"cluster_id: {uuid4()}  # stored with the data; cannot change",
        "",
        "# Keep these private. To store one elsewhere, write {file: PATH} or {env: NAME}.",
        f"secret: {_scalar(_new_secret())}  # for nodes only",
        f"client_secret: {_scalar(_new_secret())}  # for applications",
        "",
        f"partitions: {plan.partitions}  # cannot change after the first start",
        "",
    ]
    if plan.user:
        lines += [
            "tls:  # each node needs only its own cert and key; renew them with `allsource certs node`"
        ]
        lines += [f"  {key}: {path}" for key, path in TLS_FILES.items()]
        lines += ["", "auth:", f"  users_file: {USERS_FILE}  # change it with `allsource users`", ""]
    if not plan.is_local:
        lines += [
            "# Nodes listen on every IPv4 and IPv6 address, so a host may get a new address.",
            'listen: "::"',
            "",
        ]
    lines += [
        "# Peers and native clients connect to host:port, and HTTP clients to host:http_port.",
        f"# A node stores its events in data/{plan.name}/ID, unless you add a data_dir.",
    ]
    if any(node.processes for node in plan.nodes):
        lines += ["# An entry runs `processes` nodes: n1, n1-2 and so on, on consecutive ports."]
    lines += ["nodes:"]
    for node in plan.nodes:
        ports = f"port: {node.port}, http_port: {node.http_port}"
        processes = f", processes: {PROCESSES.show(node.processes)}" if node.processes else ""
        lines.append(f"  - {{id: {node.id}, host: {_scalar(node.host)}, {ports}{processes}}}")
    return "\n".join(lines) + "\n"


def _new_secret() -> str:
    return secrets.token_hex(_SECRET_BYTES)


def _scalar(text: str) -> str:
    """A name, host or secret as YAML, quoted if it would otherwise be read as something else."""
    try:
        is_plain = ":" not in text and yaml.safe_load(text) == text
    except ValueError:  # looks like a date, but is none
        is_plain = False
    return text if is_plain else json.dumps(text)
