"""Mutants of the hybrid logical clock and of the ordered merge (see `mutants`)."""

from operator import ge
from unittest.mock import patch

import allsource.client.writes as client_writes
import allsource.storage.model.reads.ordering as ordering_module
import tests.simulation.calls as calls_module
from allsource.storage.model.answers import AppendResult


def _timestamp_of_appends(result: object) -> int:
    return result.timestamp_us if isinstance(result, AppendResult) else 0


ORDER_MUTANTS = {
    "order-one-round": (
        "An ordered reader delivers an event in the round that fetched it",
        lambda: patch.object(ordering_module, "is_later_round", ge),
    ),
    "order-no-carried-timestamp": (
        "An append does not carry the timestamp that its client has seen",
        lambda: patch.object(client_writes, "with_after", lambda request, _after_us: request),
    ),
    "order-reads-not-observed": (
        "A client carries the timestamps of its own appends only",
        lambda: patch.object(calls_module, "newest_timestamp", _timestamp_of_appends),
    ),
}
"""By name: what is broken, and how to break it temporarily. The theme `ordered` targets these."""
