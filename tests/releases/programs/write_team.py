"""Runs under release 0.13 or later: stores an order for each of two customers.

It takes an address and a secret. Each append has a label, two own ids, and a timer without labels.
"""

import sys
from datetime import UTC, datetime
from uuid import UUID

from allsource import BlockingClient, NewEvent, Timer

with BlockingClient(sys.argv[1], secret=sys.argv[2], timeout_s=60) as client:
    for customer in (1, 2):
        client.append(
            f"shop-order-{customer}",
            [NewEvent.json("Noted", number, id=UUID(int=10 * customer + number)) for number in (1, 2)],
            labels=[f"customer:{customer}"],
            timers=[Timer("remind", datetime(3000, 1, 1, tzinfo=UTC), NewEvent.json("Due"))],
        )
