"""Parses node addresses."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from allsource.client.cluster_map import Address
from allsource.storage.model.arguments import shown
from allsource.storage.model.errors import InvalidRequest

_ADDRESS = re.compile(r"(?:\[([0-9A-Fa-f:.]+(?:%[\w.-]+)?)\]|([\w.-]+)):([0-9]{1,5})")
"""An IPv6 address in brackets, or a name or IPv4 address; then the port."""


def read_address(text: str) -> Address:
    """Parse `host:port`, with an IPv6 host in brackets. Raises `InvalidRequest`."""
    match = _ADDRESS.fullmatch(text) if isinstance(text, str) else None
    if match and 0 < int(match[3]) < 65_536:
        return match[1] or match[2], int(match[3])
    raise InvalidRequest(
        "an address is host:port, with a node's native port, like 127.0.0.1:7101 or [::1]:7101,"
        f" not {shown(text)}"
    )


def members_in(view: Mapping[str, Any]) -> dict[str, Address]:
    """The node addresses in a response of `GET /v1/cluster`. Invalid entries are skipped."""
    found: dict[str, Address] = {}
    rows = view.get("nodes")
    for row in rows if isinstance(rows, list) else ():
        match row:
            case {"id": str(node), "address": str(address)}:
                with suppress(InvalidRequest):
                    found[node] = read_address(address)
    return found
