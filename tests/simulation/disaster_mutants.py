"""Mutants of cluster restore and forced recovery, for the theme `disasters`."""

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from unittest import mock

from allsource.cluster.membership import recovery
from allsource.cluster.membership.changes import lose
from allsource.cluster.membership.cluster_map import NUMBERS_PER_OFFSET, ClusterMap

_restored = recovery.restored


def _always_the_first_offset(founding: ClusterMap, _offset: int) -> ClusterMap:
    return _restored(founding, NUMBERS_PER_OFFSET)


def _recovered_without_offset(now: ClusterMap, lost: Collection[str], _entropy: int) -> ClusterMap:
    for node in lost:
        now = lose(now, node)
    return now


def _patched(owner: object, name: str, value: object) -> Callable[[], AbstractContextManager[object]]:
    return lambda: mock.patch.object(owner, name, value)


DISASTER_MUTANTS: dict[str, tuple[str, Callable[[], AbstractContextManager[object]]]] = {
    "names-restored": (
        "A restored cluster numbers its replicas from 0 again",
        _patched(recovery, "restored", lambda founding, _offset: founding),
    ),
    "names-restored-twice": (
        "A restore does not look at the numbers that an earlier one left in the logs",
        _patched(recovery, "restored", _always_the_first_offset),
    ),
    "names-upgraded": (
        "A cluster that was restored without an offset never gets one",
        _patched(recovery, "above_logs", lambda now, _highest: now),
    ),
    "names-recovered": (
        "A recovered map continues with the numbers of the versions that it missed",
        _patched(recovery, "recovered", _recovered_without_offset),
    ),
    "names-of-survivors": (
        "A survivor begins a replica under a name that it used and dropped in a lost version",
        _patched(ClusterMap, "generation_to_begin", lambda _self, named, _kept: named),
    ),
    "recovered-map-too-old": (
        "A recovered map does not overtake the versions that survivors still use",
        _patched(recovery, "MISSED_VERSIONS_MAX", 0),
    ),
}
