"""Rejects the appends that would enlarge a namespace which is above its quota, or has too much removed data
waiting for a backup or a scavenge (rule 160).

The sizes lag by a second or two (`node.namespaces`). The check follows the decision on the append, so a
retry of a stored append gets its result.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from allsource.node.requests.write.tag_quota import adds_timers
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.appends.decision import DecisionLog
from allsource.storage.model.cleanup.followers import Follower
from allsource.storage.model.entry import Append
from allsource.storage.model.errors import QuotaExceeded
from allsource.storage.model.stream_names.namespaces import (
    IMPORT_MARKS,
    NO_NAMESPACES,
    OUTBOX_MARKS,
    Namespace,
    Namespaces,
    waiting_max,
)
from allsource.storage.model.timer_state.timer_records import timers_in

UNTIL_SCAVENGED = (
    "Deleted events leave the disk after the next backup, and replaced timers after the deduplication"
    " window. To remove both now, run `allsource receipt --namespace {name}` with the role delete. That"
    " namespace's deletions since the last backup can then not be undone"
)


class Level(NamedTuple):
    """A namespace's size, the size up to which handlers may append above its quota (rule 152), and its
    removed bytes that are still on disk."""

    size: int
    handlers_max: int
    waiting: int

    def is_held_back(self, quota: int | None) -> bool:
        """Whether too much waits."""
        return quota is not None and self.waiting > waiting_max(quota)


class NamespaceQuotas:
    """The namespaces that are above their quotas, or are held back."""

    def __init__(self) -> None:
        self.exceeded: dict[Namespace, Level] = {}
        self.rejections: Counter[str] = Counter()
        """By name. The reader removes them."""
        self._namespaces = NO_NAMESPACES

    def update(self, levels: Mapping[Namespace, Level]) -> None:
        """Apply the newest sizes."""
        self.exceeded = {
            each: at
            for each, at in levels.items()
            if at.size > (each.quota_bytes or at.size) or at.is_held_back(each.quota_bytes)
        }
        self._namespaces = Namespaces(self.exceeded)

    def refusal(self, request: AppendRequest, append: Append, log: DecisionLog) -> QuotaExceeded | None:
        """The error for a request that would store this `append`. A timer counts when it is set, so its
        firing passes."""
        full = self._enlarged(append, log)
        if request.from_handler or any(Follower.of(name) for name, _, _ in append.marks):
            full = filter(self._has_used_its_margin, full)
        if request.firing is not None or (namespace := next(full, None)) is None:
            return None
        name, _, quota = namespace
        size, _, waiting = level = self.exceeded[namespace]
        self.rejections[name] += 1
        message = (
            f"the namespace {name} holds {size} bytes, and its quota is {quota}; nothing was written."
            " Delete some of its events, or ask an operator to raise the quota"
        )
        if quota is not None and level.is_held_back(quota):
            message = (
                f"the namespace {name} has {waiting} removed bytes on disk, and its quota allows"
                f" {waiting_max(quota)}; nothing was written. {UNTIL_SCAVENGED.format(name=name)}"
            )
        return QuotaExceeded(
            message, namespace=name, size_bytes=size, quota_bytes=quota, waiting_bytes=waiting
        )

    def _has_used_its_margin(self, namespace: Namespace) -> bool:
        level = self.exceeded[namespace]
        return level.size > level.handlers_max or level.is_held_back(namespace.quota_bytes)

    def _enlarged(self, append: Append, log: DecisionLog) -> Iterator[Namespace]:
        yield from filter(None, [self._namespaces.owning(part.stream) for part in append.parts])
        for name, _, _ in append.marks:
            namespace = self._namespaces.owning(name)
            if namespace and not _is_bookkeeping(namespace, name) and log.mark(name) is None:
                yield namespace
        for record in append.timers:
            timers = timers_in(record.content)
            if (namespace := self._namespaces.owning(timers.stream)) and adds_timers(timers, log):
                yield namespace


def _is_bookkeeping(namespace: Namespace, mark: str) -> bool:
    """Whether the mark is that of an import, a relay or an `eventsourcing` follower. Those have few,
    and may be erasing, or working for another namespace."""
    own = tuple([prefix + kind for prefix in namespace.prefixes for kind in (IMPORT_MARKS, OUTBOX_MARKS)])
    return mark.startswith(own) or Follower.of(mark) is not None
