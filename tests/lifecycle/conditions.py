"""Conditions in a lifecycle run. Each seat has a stream, whose events have the seat's label.

A seat is taken while any of its events is neither deleted nor erased, whatever has happened to the cluster.
"""

from allsource.client import (
    Condition,
    ConditionFailed,
    Match,
    NewEvent,
    OutcomeUnknown,
    Unavailable,
    WrongExpectedVersion,
)
from tests.lifecycle.world import NotYet, World, require

SEATS = {"order-a-{hall}": "seat:a", "order-b-{hall}": "seat:b"}
"""The label of each stream."""
PROBE_S = 5
"""After a change of leader, the client repeats a probe until its timeout, because the stream may appear."""


async def conditions_are_true(world: World) -> None:
    """A condition fails exactly if a live event matches. The probe expects a stream that does not exist, so
    it never writes."""
    for stream in SEATS.keys() & world.model.streams.keys():
        holders = [event for event in world.model.live(stream) if not event.erased]
        condition = Condition([Match([SEATS[stream]])])
        try:
            await world.client.append(
                "probe-{hall}", NewEvent.json("Probe"), "exists", fail_if=condition, timeout_s=PROBE_S
            )
        except (OutcomeUnknown, Unavailable) as error:
            raise NotYet(f"the probe of a condition gets no result: {error}") from error
        except ConditionFailed as error:
            require(holders, f"a condition fails for a removed event of {stream}: {error}")
        except WrongExpectedVersion:
            require(all(event.expired for event in holders), f"a condition misses the events of {stream}")
