"""A user with a quota in a lifecycle run. The model knows what the user has stored only within bounds."""

from collections.abc import Iterator
from contextlib import contextmanager

from allsource.client import AccessDenied
from tests.lifecycle.cluster import QUOTA_BYTES
from tests.lifecycle.model import DATA_BYTES
from tests.lifecycle.world import World, require

STREAM = "order-q-{shop}"
_CHARGE_MAX = 2 * DATA_BYTES
"""The most that one event or one timer counts, with its labels and its record."""


@contextmanager
def charged(world: World) -> Iterator[None]:
    """The block appends one event or sets one timer as the user, unless the quota rejects that."""
    least, most = world.model.charged
    try:
        yield
    except AccessDenied as error:
        stored = error.details["stored"]
        require(least <= stored <= most, f"the quota counts {stored} bytes, not {least} to {most}")
        require(stored + _CHARGE_MAX > QUOTA_BYTES, f"the quota rejects a write after {stored} bytes")
        world.model.charged = stored, stored
        world.seen["write rejected by the quota"] += 1
    else:
        require(least + DATA_BYTES <= QUOTA_BYTES, f"the user exceeds the quota after {least} bytes")
        world.model.charged = least + DATA_BYTES, most + _CHARGE_MAX
