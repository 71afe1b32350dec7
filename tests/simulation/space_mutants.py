"""Mutants of the relief, the rule of what fits and the assignment's limits, for the theme `filling`."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any
from unittest import mock

from allsource.cluster.membership import assignment, space
from allsource.cluster.membership.assignment import _Assignment
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.decisions import Observations
from allsource.cluster.membership.exchanges import Exchanges
from allsource.cluster.membership.projection import Fit, Projection
from allsource.cluster.membership.relief import BackOff, Relief, _Machine
from allsource.cluster.membership.space import Space

_Broken = Callable[[], AbstractContextManager[object]]
_begin, _fit, _of, _Limits = _Machine.__init__, Projection.fit, Space.of, assignment._Limits


def _patched(owner: object, name: str, value: object) -> _Broken:
    return lambda: mock.patch.object(owner, name, value)


def _misled(change: Callable[[ClusterMap, Observations], tuple[Any, Any]]) -> _Broken:
    """The relief gets another map, or other observations."""

    def begin(self: _Machine, now: ClusterMap, seen: Observations, *others: Any) -> None:
        _begin(self, *change(now, seen), *others)

    return _patched(_Machine, "__init__", begin)


def _present_space(self: Projection, node: str) -> Space | None:
    return self.inventory.spaces.get(self._machines.get(node, ""))


def _fits_anywhere(self: Projection, partition: int, node: str, instead_of: str = "") -> Fit:
    return max(Fit.IF_NEEDED, _fit(self, partition, node, instead_of))


def _evens_out_anywhere(self: _Assignment, partition: int, giver: str, taker: str) -> bool:
    return self._keeps_spread(self.rows[partition], giver, taker)


SPACE_MUTANTS: dict[str, tuple[str, _Broken]] = {
    "rule-55-no-relief": (
        "A tight machine keeps its replicas",
        _patched(_Machine, "_give_one", lambda self, voting: Relief()),
    ),
    "rule-55-many-at-once": (
        "A machine gives away the next replica before the last one has moved",
        _patched(_Machine, "_is_blocked", lambda self, partition: True),
    ),
    "rule-55-waits-for-ever": (
        "A move that cannot finish holds up the relief",
        _patched(_Machine, "_is_blocked", lambda self, partition: False),
    ),
    "rule-55-ignores-reclaimable": (
        "The space of dropped replicas counts only when it is free",
        _patched(Space, "spare", property(lambda self: self.free - space.RESERVES_KEPT * self.reserve)),
    ),
    "rule-55-ignores-undropped": (
        "A machine counts the replicas that it has given away and not yet dropped",
        _patched(_Machine, "_final", lambda self: self._inventory.spaces[self._machine]),
    ),
    "rule-55-ignores-copies": (
        "A machine's unfinished copies do not count against its space",
        _patched(Projection, "space_of", _present_space),
    ),
    "rule-55-no-gap": (
        "Any machine that is not tight afterwards takes a replica",
        _patched(space, "_ROOMY_FROM", space._TIGHT_BELOW),
    ),
    "rule-55-fits-anywhere": (
        "A needed replica goes to a machine that is tight afterwards",
        _patched(Projection, "fit", _fits_anywhere),
    ),
    "rule-55-any-receiver": (
        "The relief ignores machines and zones",
        _patched(Exchanges, "spreading", lambda self, p, _, new: [n for n in new if n not in self.rows[p]]),
    ),
    "rule-55-ignores-never": (
        "The relief goes on beside a member with `reassign_after: never`",
        _misled(lambda now, seen: (now, replace(seen, settings_us=[*filter(None, seen.settings_us)]))),
    ),
    "rule-55-ignores-pauses": (
        "The relief goes on during a pause",
        _misled(lambda now, seen: (replace(now, paused=False), seen)),
    ),
    "rule-55-ignores-cordons": (
        "A cordoned machine gives replicas away",
        _misled(lambda now, seen: (replace(now, cordoned=()), seen)),
    ),
    "rule-55-no-back-off": (
        "A machine that has given up copies gets new ones at once",
        _patched(BackOff, "machines", lambda self, now_us: []),
    ),
    "rule-55-repeats-a-copy": (
        "The relief repeats a copy that was given up, although a smaller replica fits",
        _misled(lambda now, seen: (now, replace(seen, given_up=()))),
    ),
    "rule-55-least-free": (
        "A machine has the least free space that any of its processes has reported",
        _patched(
            Space, "of", lambda disks, stored: _of(disks, stored)._replace(free=min(disks).free_bytes)
        ),
    ),
    "rule-55-moves-any-replica": (
        "A replica moves while another of its partition is unavailable or moving",
        _patched(_Machine, "_may_move", lambda self, partition, node: True),
    ),
    "rule-55-keeps-copies": (
        "A tight machine keeps its unfinished copies",
        _patched(_Machine, "_without_copies", lambda self: {}),
    ),
    "rule-55-evens-out-anywhere": (
        "A plan evens out the shares whatever the disks hold",
        _patched(_Assignment, "_may_move", _evens_out_anywhere),
    ),
    "rule-55-fills-by-counts": (
        "A plan gives needed replicas to the members with the fewest, whatever fits",
        _patched(_Assignment, "_refill_by_space", lambda self, choices: None),
    ),
    "rule-55-gives-to-the-absent": (
        "A plan gives replicas to members that are down",
        _patched(assignment, "_Limits", lambda lost, closed, inventory: _Limits(lost, (), inventory)),
    ),
}
