"""Finds free loopback ports for the temporary clusters of drills, benchmarks and tests."""

import errno
import os
import random
import socket
from collections import deque
from pathlib import Path

LOOPBACK = "127.0.0.1"
_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_LOWEST = 10_000
_MAX_RESERVED = 256
_reserved: deque[tuple[int, int]] = deque()
"""The ports that this process was given last, each with the descriptor that reserves it. A port looks free
until its node starts, and whenever the node is down."""


def free_ports(count: int, span: int = 1) -> list[int]:
    """Return `count` distinct unused ports outside the ephemeral range. Each is the first of `span` unused
    consecutive ports.

    `bind(0)` would return ephemeral ports. While a node is down, its peers keep dialling its port. One
    attempt may get that same port as its source, connect to itself, and stop the node from restarting.
    """
    highest = _first_ephemeral_port() - span
    taken, firsts = {port for port, _ in _reserved}, list[int]()
    while len(firsts) < count:
        first = random.SystemRandom().randint(_LOWEST, highest)
        ports = range(first, first + span)
        if taken.isdisjoint(ports) and all(map(_reserve, ports)) and all(map(_is_free, ports)):
            firsts.append(first)
            taken.update(ports)
    return firsts


def _reserve(port: int) -> bool:
    """Keep other processes from choosing `port`. Return False if one of them has already chosen it.

    The reservation is a name in Linux's abstract socket namespace, so it ends with the process.
    """
    with socket.socket(socket.AF_UNIX) as reservation:
        try:
            reservation.bind(f"\0allsource-port-{port}")
        except OSError as error:
            if (
                error.errno == errno.EADDRINUSE
            ):  # any other error means that the system has no such namespace
                return False
        _reserved.append((port, reservation.detach()))
    if len(_reserved) > _MAX_RESERVED:
        os.close(_reserved.popleft()[1])
    return True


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
