"""Finds a consistent cut of a running cluster, for checkpoints and backups (see `node.cut`)."""

import asyncio
from collections.abc import Mapping
from functools import partial
from itertools import starmap
from typing import NamedTuple

from allsource.cli.admin import AdminClient, AdminError
from allsource.cli.web import ask_together
from allsource.node.cut import HOLD_S
from allsource.storage.model.printable import ranges

ATTEMPTS_MIN = 5
_PAUSE_S = 0.2
_RESPONSE_S = 3 * HOLD_S
"""A node may wait for the pause after its last hold, and then for a quorum."""


class CutSearch(NamedTuple):
    """The result of `find_cut`."""

    indexes: list[int] | None
    """The commit index of each partition at one instant; None if no cut was found."""
    failure: str
    """Why none was found."""
    leaders: tuple[str, ...] = ()
    """For each partition, the node that reported its index."""


class _Reading(NamedTuple):
    """One reading of the commit indexes."""

    indexes: dict[int, int]
    """By partition, for those that a leader has confirmed."""
    answered: dict[str, str]
    """The address of each node that answered."""
    leaders: dict[int, str]
    failures: dict[str, str]
    """By node, a sentence that says why it has reported nothing."""


async def find_cut(
    admin: AdminClient, addresses: Mapping[str, str], path: str, partitions: int, timeout_s: float
) -> CutSearch:
    """Try to find a cut: `ATTEMPTS_MIN` times, and for `timeout_s` if that is longer. `addresses` has each
    node's HTTP address, and `path` is the route for cuts. The cut contains everything that was acknowledged
    before this call."""
    read = partial(_read, admin, path, partitions)
    loop = asyncio.get_running_loop()
    end, attempts = loop.time() + timeout_s, 0
    while True:
        # Appends are held only if that can succeed, and never for a node that does not answer.
        probe = await read(addresses, hold=False, wait_s=end - loop.time())
        if missing := [p for p in range(partitions) if p not in probe.indexes]:
            failure, reasons = f"no leader has confirmed partition {ranges(missing)}", probe.failures
        else:
            first = await read(probe.answered, hold=True)
            second = await read(first.answered, hold=False)
            if len(first.indexes) == partitions and first.indexes == second.indexes:
                leaders = tuple(first.leaders[p] for p in range(partitions))
                return CutSearch([first.indexes[p] for p in range(partitions)], "", leaders)
            failure = "in every attempt, a leader changed or appends could not be paused"
            reasons = first.failures | second.failures
        if reasons:
            failure += f" ({'; '.join(reasons[node] for node in sorted(reasons))})"
        attempts += 1
        is_hopeless = bool(missing) and not probe.answered
        if is_hopeless or (attempts >= ATTEMPTS_MIN and loop.time() >= end):
            return CutSearch(None, failure)
        await asyncio.sleep(_PAUSE_S)


async def _read(
    admin: AdminClient,
    path: str,
    partitions: int,
    addresses: Mapping[str, str],
    *,
    hold: bool,
    wait_s: float = 0.0,
) -> _Reading:
    """Ask every node. `wait_s`: the time for a request that may have to open its connection."""
    indexes: dict[int, int] = {}
    answered, leaders, failures = {}, {}, {}

    async def ask(node: str, address: str) -> None:
        try:
            body = await admin.request_json("POST", address, path, {"hold": hold}, max(wait_s, _RESPONSE_S))
        except AdminError as error:  # its partitions have other leaders, or are reported as missing
            failures[node] = f"{node} {'refuses' if error.status else 'does not respond'}: {error.message}"
            return
        answered[node] = address
        for partition, index in enumerate(body["commit_indexes"]):
            # After a leader change, two nodes may report it.
            if index is not None and index >= indexes.get(partition, 0):
                indexes[partition], leaders[partition] = index, node

    await ask_together(starmap(ask, addresses.items()), lambda: len(indexes) == partitions, _RESPONSE_S)
    return _Reading(indexes, answered, leaders, failures)
