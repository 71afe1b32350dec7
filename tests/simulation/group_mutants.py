"""Mutants of the members of a consumer group (see `mutants`)."""

from unittest.mock import patch

from allsource.client.consuming.parking import Parking
from allsource.client.consuming.partition_worker import HandledPositions
from allsource.storage.model.events import Event


def _hold_nothing_up(_self: Parking, _event: Event) -> bool:
    return False


async def _know_of_nothing(_self: Parking) -> int:
    return 0


async def _newest_of(self: Parking, stream: str) -> int:
    return next(reversed(self.by_stream.get(stream, {})), 0)


GROUP_MUTANTS = {
    "group-parked-runs": (
        "Behind an event that was set aside, the later ones of its stream are handled",
        lambda: patch.object(Parking, "holds_up", _hold_nothing_up),
    ),
    "group-parked-forgotten": (
        "Who takes a partition over does not look up what was set aside",
        lambda: patch.object(Parking, "load", _know_of_nothing),
    ),
    "group-replay-backward": (
        "What was set aside is replayed from its end",
        lambda: patch.object(Parking, "next_of", _newest_of),
    ),
    "group-mark-ahead": (
        "A group's mark passes events that are still being handled",
        lambda: patch.object(HandledPositions, "position", property(lambda self: self._reached)),
    ),
}
"""By name: what is broken, and how to break it temporarily. The theme `consumed` targets these."""
