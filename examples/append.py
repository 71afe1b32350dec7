"""Append with an expected version: read, decide, and retry if another writer appended first.

Three guests reserve seats for a show at the same time. Two of them want the same seat.
"""

import asyncio
import os
import sys
import uuid

from allsource import Client, NewEvent, NotFound, WrongExpectedVersion

ADDRESSES = sys.argv[1:] or ["memory://"]
SECRET = os.environ.get("ALLSOURCE_SECRET", "change-me-clients-of-three-nodes")


async def reserved(client: Client, show: str) -> tuple[dict[str, str], int]:
    """The guest in each reserved seat, and the stream's version (0 if the stream does not exist yet)."""
    seats, version = {}, 0
    try:
        version = (await client.stream_info(show)).current_version  # also if all events are truncated
        async for event in client.stream(show):
            if not event.erased:  # removing a reservation frees its seat
                seats[event.json()["seat"]] = event.json()["guest"]
    except NotFound:
        pass
    return seats, version


async def reserve(client: Client, show: str, seat: str, guest: str) -> bool:
    """Return whether the guest got the seat."""
    while True:
        seats, version = await reserved(client, show)
        if seat in seats:
            return False
        event = NewEvent.json("SeatReserved", {"seat": seat, "guest": guest})
        try:
            await client.append(show, event, version)
            return True
        except WrongExpectedVersion:
            pass  # another guest reserved a seat, perhaps this one: read again


async def main() -> None:
    show = f"show-{uuid.uuid4()}"
    async with Client(ADDRESSES, secret=SECRET) as client:
        wishes = {"Ada": "A1", "Grace": "A2", "Edsger": "A1"}
        got = await asyncio.gather(*[reserve(client, show, seat, guest) for guest, seat in wishes.items()])
        print(f"{sum(got)} of {len(got)} guests have got their seat")
        seats, version = await reserved(client, show)
        print(f"reserved are {', '.join(sorted(seats))}; the show is at version {version}")


asyncio.run(main())
