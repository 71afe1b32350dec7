"""Finds free loopback ports for the temporary clusters of drills, benchmarks and tests."""

from __future__ import annotations

import random
import socket
from collections import deque
from pathlib import Path

LOOPBACK = "127.0.0.1"
_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_LOWEST = 10_000
_recent: deque[int] = deque(maxlen=256)
"""The ports that this process was given last. They look free until their nodes start."""


def free_ports(count: int, span: int = 1) -> list[int]:
    """Return `count` distinct unused ports outside the ephemeral range. Each is the first of `span` unused
    consecutive ports.

    `bind(0)` would return ephemeral ports. While a node is down, its peers keep dialling its port. One
    attempt may get that same port as its source, connect to itself, and stop the node from restarting.
    """
    highest = _first_ephemeral_port() - span
    taken, firsts = set(_recent), list[int]()
    while len(firsts) < count:
        first = random.SystemRandom().randint(_LOWEST, highest)
        ports = range(first, first + span)
        if taken.isdisjoint(ports) and all(map(_is_free, ports)):
            firsts.append(first)
            taken.update(ports)
            _recent.extend(ports)
    return firsts


def _first_ephemeral_port() -> int:
    try:
        first = int(_RANGE.read_text().split()[0])
    except OSError:  # not Linux; assume IANA's range
        first = 49_152
    return first if first > _LOWEST + 2_000 else 65_536


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((LOOPBACK, port))
        except OSError:
            return False
    return True
