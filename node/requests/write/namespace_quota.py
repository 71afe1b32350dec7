"""Rejects the appends that would enlarge a namespace which is above its quota.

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
)
from allsource.storage.model.timer_state.timer_records import timers_in


class Level(NamedTuple):
    """A namespace's size, and the size up to which handlers may append above its quota (rule 152)."""

    size: int
    handlers_max: int


class NamespaceQuotas:
    """The namespaces that are above their quotas."""

    def __init__(self) -> None:
        self.exceeded: dict[Namespace, Level] = {}
        self.rejections: Counter[str] = Counter()
        """By name. The reader removes them."""
        self._namespaces = NO_NAMESPACES

    def update(self, levels: Mapping[Namespace, Level]) -> None:
        """Apply the newest sizes."""
        self.exceeded = {each: at for each, at in levels.items() if at.size > (each.quota_bytes or at.size)}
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
        size = self.exceeded[namespace].size
        self.rejections[name] += 1
        return QuotaExceeded(
            f"the namespace {name} holds {size} bytes, and its quota is {quota}; nothing was written."
            " Delete some of its events, or ask an operator to raise the quota",
            namespace=name,
            size_bytes=size,
            quota_bytes=quota,
        )

    def _has_used_its_margin(self, namespace: Namespace) -> bool:
        level = self.exceeded[namespace]
        return level.size > level.handlers_max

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
