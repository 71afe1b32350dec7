"""Finds a consistent cut of a running cluster, for checkpoints and backups (see `node.cut`)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from http import HTTPStatus
from typing import NamedTuple

import aiohttp

from allsource.cli.numbers import ranges
from allsource.cli.web import ask_together
from allsource.node.cut import HOLD_S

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
    outdated: frozenset[str]
    """The nodes whose release does not support cuts."""
    leaders: tuple[str, ...] = ()
    """For each partition, the node that reported its index."""


class _Round(NamedTuple):
    """One reading of the commit indexes."""

    indexes: dict[int, int]
    """By partition, for those that a leader has confirmed."""
    answered: dict[str, str]
    """The URL of each node that answered."""
    outdated: frozenset[str]
    leaders: dict[int, str]


async def find_cut(
    http: aiohttp.ClientSession, urls: Mapping[str, str], partitions: int, timeout_s: float
) -> CutSearch:
    """Try to find a cut: `ATTEMPTS_MIN` times, and for `timeout_s` if that is longer. `urls`: each node's
    `/v1/cut`. The cut contains everything that was acknowledged before this call."""
    loop = asyncio.get_running_loop()
    end, attempts = loop.time() + timeout_s, 0
    while True:
        # Appends are held only if that can succeed, and never for a node that does not answer.
        probe = await _read(http, urls, partitions, hold=False, wait_s=end - loop.time())
        if missing := [p for p in range(partitions) if p not in probe.indexes]:
            failure = f"no leader of partition {ranges(missing)} responded"
            if probe.outdated:
                failure += f" (upgrade {', '.join(sorted(probe.outdated))} first)"
        else:
            first = await _read(http, probe.answered, partitions, hold=True)
            second = await _read(http, first.answered, partitions, hold=False)
            if len(first.indexes) == partitions and first.indexes == second.indexes:
                leaders = tuple(first.leaders[p] for p in range(partitions))
                return CutSearch([first.indexes[p] for p in range(partitions)], "", probe.outdated, leaders)
            failure = "in every attempt, a leader changed or appends could not be paused"
        attempts += 1
        is_hopeless = bool(missing) and (bool(probe.outdated) or not probe.answered)
        if is_hopeless or (attempts >= ATTEMPTS_MIN and loop.time() >= end):
            return CutSearch(None, failure, probe.outdated)
        await asyncio.sleep(_PAUSE_S)


async def _read(
    http: aiohttp.ClientSession,
    urls: Mapping[str, str],
    partitions: int,
    *,
    hold: bool,
    wait_s: float = 0.0,
) -> _Round:
    """Ask every node. `wait_s`: the time for a request that may have to open its connection."""
    timeout = aiohttp.ClientTimeout(total=max(wait_s, _RESPONSE_S))
    indexes: dict[int, int] = {}
    answered, outdated, leaders = {}, set(), {}

    async def ask(node: str, url: str) -> None:
        try:
            async with http.post(url, json={"hold": hold}, timeout=timeout) as response:
                body = await response.json()
        except (aiohttp.ClientError, TimeoutError, OSError):
            return  # its partitions have other leaders, or are reported as missing
        if response.status == HTTPStatus.NOT_FOUND:
            outdated.add(node)
        elif response.ok:
            answered[node] = url
            for partition, index in enumerate(body["commit_indexes"]):
                # After a leader change, two nodes may report it.
                if index is not None and index >= indexes.get(partition, 0):
                    indexes[partition], leaders[partition] = index, node

    await ask_together(
        [ask(node, url) for node, url in urls.items()], lambda: len(indexes) == partitions, _RESPONSE_S
    )
    return _Round(indexes, answered, frozenset(outdated), leaders)
