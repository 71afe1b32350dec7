"""Keeps the namespaces' sizes current on this node, for its quotas, its status and its metrics.

Twice a second, it reports the local counts in a heartbeat, combines them with the peers' last reports, and
starts the next round of counting. A write therefore reaches every quota within about two seconds.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress

import msgspec

from allsource.cluster.membership.status import ClusterWarning, NamespaceView
from allsource.cluster.shell.replica import Replica
from allsource.node.namespaces.counting import Counting
from allsource.node.namespaces.usage import ReplicaSizes, Report, Usage, totals
from allsource.node.observe.prometheus import Sample
from allsource.node.requests.write.namespace_quota import UNTIL_SCAVENGED, Level, NamespaceQuotas
from allsource.storage.model.stream_names.namespaces import (
    NO_NAMESPACES,
    QUOTA_WARNING_PERCENT,
    Namespace,
    Namespaces,
    is_near_hold,
    waiting_max,
)

ROUND_US = 500_000
RECENT_US = 3_000_000
"""An older report counts only for the partitions that have no newer one."""

_decode = msgspec.msgpack.Decoder(Report).decode


class NamespaceUsage:
    """The namespaces of one node. `namespaces` returns the current ones."""

    def __init__(
        self,
        replica: Replica,
        partitions: int,
        counting: Counting,
        quotas: NamespaceQuotas,
        namespaces: Callable[[], Namespaces],
        steady_us: Callable[[], int],
    ) -> None:
        self.counting = counting
        self._replica, self._partitions = replica, partitions
        self._quotas = quotas
        self._current = namespaces
        self._steady_us = steady_us
        self._namespaces = NO_NAMESPACES
        self._usage: dict[Namespace, Usage] = {}
        self._reports: dict[str, tuple[Report, int]] = {}
        """By peer, its last report and when it came."""
        self._round_at = 0

    @property
    def declared(self) -> Namespaces:
        """The current namespaces."""
        return self._current()

    def pending_timers(self) -> dict[str, int]:
        """By namespace, the pending timers in this node's replicas."""
        tallies = [count.tallies for count in self.counting.counts.values()]
        return {
            each.name: sum(some[p].timers for some in tallies for p in each.prefixes if p in some)
            for each in self.declared
        }

    def record_report(self, peer: str, encoded: bytes) -> None:
        """Take the report in a peer's heartbeat."""
        with suppress(msgspec.DecodeError):  # the status then says that sizes are missing
            self._reports[peer] = _decode(encoded), self._steady_us()

    def poll(self) -> None:
        """Run a round if one is due."""
        namespaces = self._current()
        if namespaces is not self._namespaces and (namespaces or self._namespaces):
            known = {each.name: usage for each, usage in self._usage.items()}
            self._usage = {each: known.get(each.name) or Usage() for each in namespaces}
            self._namespaces = namespaces
        elif not namespaces or self._steady_us() < self._round_at:
            return
        now = self._steady_us()
        self._round_at = now + ROUND_US
        own = self._report(now)
        self._replica.namespaces = msgspec.msgpack.encode(own)
        reports = [(report, now - at < RECENT_US) for report, at in self._reports.values()]
        found = totals(self._usage, [(own, True), *reports], self._partitions)
        for (namespace, usage), total in zip(self._usage.items(), found, strict=True):
            usage.update(now, total, namespace.quota_bytes)
        self._quotas.update(
            {
                each: Level(usage.total.size, usage.handlers_max, usage.total.waiting)
                for each, usage in self._usage.items()
            }
        )
        self.counting.start_round()

    def _report(self, now: int) -> Report:
        replicas = []
        usage_of = {prefix: usage for each, usage in self._usage.items() for prefix in each.prefixes}
        for partition, count in self.counting.counts.items():
            row = ReplicaSizes(partition, count.index, [], [])
            for at, (prefix, usage) in enumerate(usage_of.items()):
                tally = count.tallies.get(prefix)
                row.sizes.append(0 if tally is None else tally.size)
                if tally is None or count.is_provisional(tally):
                    row.provisional.append(at)
                if tally is not None and tally.waiting:
                    row.waiting.extend([0] * (len(usage_of) - len(row.waiting)))
                    row.waiting[at] = tally.waiting.total
                if tally is not None and tally.new_events:
                    events, size = tally.take_appended()
                    usage.events += events
                    usage.bytes += size
            replicas.append(row)
        for namespace, usage in self._usage.items():
            usage.rejections += self._quotas.rejections.pop(namespace.name, 0)
        return Report(
            list(usage_of), replicas, {each.name: usage.traffic(now) for each, usage in self._usage.items()}
        )

    def views(self) -> tuple[NamespaceView, ...]:
        """The namespaces, for the status."""
        return tuple(
            NamespaceView(
                name=namespace.name,
                prefixes=namespace.prefixes,
                size_bytes=usage.total.size,
                quota_bytes=namespace.quota_bytes,
                waiting_bytes=usage.total.waiting,
                waiting_bytes_max=namespace.quota_bytes and waiting_max(namespace.quota_bytes),
                counting=usage.total.is_provisional,
                growth_bytes_per_s=usage.growth.per_s,
                **msgspec.structs.asdict(usage.total.traffic),
            )
            for namespace, usage in self._usage.items()
        )

    def warnings(self) -> Iterator[ClusterWarning]:
        """For the namespaces that are being counted, or are near or above their quotas. A team sees those
        that begin with "the namespace" and its name (`admission.redaction`)."""
        if names := [each.name for each, usage in self._usage.items() if usage.total.is_provisional]:
            yield ClusterWarning(
                kind="namespace",
                message=f"the nodes are counting the events of these namespaces: {', '.join(names)}",
                advice="Nothing needs to be done. Their sizes are provisional until then.",
            )
        for (name, _, quota), usage in self._usage.items():
            if quota is None:
                continue
            if (percent := 100 * usage.total.size // quota) >= QUOTA_WARNING_PERCENT:
                effect = ", so its appends are rejected" if usage.total.size > quota else ""
                yield ClusterWarning(
                    kind="namespace",
                    message=f"the namespace {name} uses {percent} % of its quota{effect}",
                    advice="Delete some of its events, or raise the quota with `allsource namespaces set`.",
                )
            waiting, most = usage.total.waiting, waiting_max(quota)
            if is_near_hold(waiting, quota):
                percent = 100 * waiting // most
                effect = ", so its appends are rejected" if waiting > most else ""
                yield ClusterWarning(
                    kind="namespace",
                    message=f"the namespace {name} has {percent} % of the removed data that may wait for a"
                    f" backup or a scavenge{effect}",
                    advice=f"{UNTIL_SCAVENGED.format(name=name)}.",
                )

    def samples(self) -> Iterator[Sample]:
        """The metrics."""
        for (name, _, quota), usage in self._usage.items():
            yield "namespace_size_bytes", usage.total.size, name
            yield "namespace_waiting_bytes", usage.total.waiting, name
            if quota is not None:
                yield "namespace_quota_bytes", quota, name
                yield "namespace_waiting_max_bytes", waiting_max(quota), name
            yield "namespace_counting", usage.total.is_provisional, name
            yield "namespace_appended_events", usage.events, name
            yield "namespace_appended_bytes", usage.bytes, name
            yield "namespace_rejections", usage.rejections, name
