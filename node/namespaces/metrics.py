"""Names the namespace in the metrics of groups and timers, and selects the series that a team may scrape.

In a cluster without namespaces, those metrics have no such label.
"""

from collections.abc import Collection, Iterable, Iterator

from allsource.node.observe.prometheus import METRICS, NAMESPACE_LABEL, Counter, Gauge, Sample, render_table
from allsource.storage.model.stream_names.namespaces import Namespaces

OUTSIDE = "(none)"
"""The label of a series outside the namespaces. No namespace can have this name."""
_NODE_INFO = "node_info"
"""The alerts of groups take the cluster's name from it. Any user finds its labels in the status."""
_OF_TEAMS = {
    name: metric
    for name, metric in METRICS.items()
    if isinstance(metric, Gauge | Counter) and (NAMESPACE_LABEL in metric.labels or name == _NODE_INFO)
}


def with_namespaces(samples: Iterable[Sample], namespaces: Namespaces) -> Iterator[Sample]:
    """The samples, with the label added to those of groups and timers that lack it."""
    for sample in samples:
        name, _, *labels = sample
        if namespaces and name in _OF_TEAMS and len(labels) < len(_OF_TEAMS[name].labels):
            owner = namespaces.owning(labels[0]) if labels else None
            yield *sample, OUTSIDE if owner is None else owner.name
        else:
            yield sample


def render_for(names: Collection[str], samples: Iterable[Sample]) -> tuple[bytes, str]:
    """Like `prometheus.render`, with only the series of these namespaces."""

    def is_shown(sample: Sample) -> bool:
        if (metric := _OF_TEAMS.get(sample[0])) is None:
            return False
        labels = dict(zip(metric.labels, sample[2:], strict=False))
        return sample[0] == _NODE_INFO or labels.get(NAMESPACE_LABEL) in names

    return render_table(filter(is_shown, samples), _OF_TEAMS)
