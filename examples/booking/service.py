"""The commands of the booking service. Any number of processes can run them at once, without locks."""

from dataclasses import dataclass
from datetime import timedelta
from hashlib import sha256
from uuid import uuid4

from events import (
    BookingEvent,
    BookingExpired,
    BookingPaid,
    CustomerRegistered,
    NoteAdded,
    SeatReserved,
    ShowScheduled,
    booking_stream,
    customer_stream,
    note_stream,
    show_stream,
    types,
)

from allsource import Client, Condition, ConditionFailed, Match, NotFound, Timer
from allsource.typed import Aggregate, Decision, Typed

SEATS_PER_CUSTOMER = 2


class Refused(Exception):
    """A command breaks a rule of the business."""


@dataclass(frozen=True)
class Booking:
    """The state of one booking."""

    status: str = "unknown"

    def after(self, event: BookingEvent) -> Booking:
        statuses = {SeatReserved: "reserved", BookingPaid: "paid", BookingExpired: "expired"}
        return Booking(statuses[type(event)])


class Service:
    """A command returns when its event is stored. It raises `Refused`, or `NotFound` for an unknown id."""

    def __init__(self, client: Client, payment_timeout: timedelta) -> None:
        self.client = client
        self.events = Typed(client, types)
        self.bookings = Aggregate(self.events, Booking, Booking.after)
        self.payment_timeout = payment_timeout

    async def register(self, email: str, name: str) -> str:
        """No two customers have the same e-mail address."""
        customer = uuid4().hex
        address = "email:" + sha256(email.casefold().encode()).hexdigest()  # a label has at most 128 bytes
        try:
            await self.events.append(
                customer_stream(customer),
                CustomerRegistered(email, name),
                labels=[address, f"person:{customer}"],
                fail_if=Condition([Match(labels=[address])]),
            )
        except ConditionFailed:
            raise Refused("this e-mail address is registered already") from None
        return customer

    async def schedule(self, title: str, seats: int) -> str:
        show = uuid4().hex
        await self.events.append(show_stream(show), ShowScheduled(title, seats), "no_stream")
        return show

    async def reserve(self, show: str, seat: int, customer: str) -> str:
        """A seat has one booking, and a customer has at most two seats of a show."""
        # These reads also order the booking after the customer and the show for the read model.
        await self._check_customer(customer)
        scheduled, _ = (await self.events.read_stream(show_stream(show)))[0]
        if not isinstance(scheduled, ShowScheduled) or not 1 <= seat <= scheduled.seats:
            raise Refused(f"the show has no seat {seat}")
        labels = [f"seat:{seat}", f"customer:{customer}"]

        def decide(history: list[BookingEvent]) -> Decision[BookingEvent]:
            holders: dict[int, str] = {}
            for event in history:
                if isinstance(event, SeatReserved):
                    holders[event.seat] = event.customer
                elif isinstance(event, BookingExpired):
                    del holders[event.seat]
            if seat in holders:
                raise Refused(f"seat {seat} is taken")
            if list(holders.values()).count(customer) >= SEATS_PER_CUSTOMER:
                raise Refused(f"a customer gets at most {SEATS_PER_CUSTOMER} seats")
            expired = types.to_event(BookingExpired(seat, customer))
            timeout = Timer("payment", self.payment_timeout, expired, labels)
            return Decision(SeatReserved(show, seat, customer), labels=labels, timers=[timeout])

        booking = uuid4().hex
        query = [Match(labels=[label]) for label in labels]
        await self.events.update(booking_stream(show, booking), query, decide)
        return booking

    async def pay(self, show: str, booking: str) -> None:
        """A booking is either paid or expires, never both."""

        def decide(state: Booking) -> Decision[BookingEvent] | None:
            if state.status == "unknown":
                raise NotFound(f"there is no booking {booking}")
            if state.status == "expired":
                raise Refused("the booking has expired")
            return None if state.status == "paid" else Decision(BookingPaid(), cancel_timers=["payment"])

        await self.bookings.update(booking_stream(show, booking), decide)

    async def add_note(self, customer: str, text: str) -> str:
        await self._check_customer(customer)
        note = uuid4().hex
        await self.events.append(
            note_stream(note), NoteAdded(customer, text), labels=[f"person:{customer}"]
        )
        try:
            await self._check_customer(customer)
        except NotFound:  # an erasure ran meanwhile, and may have missed this note
            await self.client.erase(note_stream(note))
            raise
        return note

    async def erase(self, customer: str) -> None:
        """Remove a person's data from all streams. Their seats stay taken, and their address is free."""
        await self.client.erase(customer_stream(customer))  # first, so that no new notes are accepted
        await self.client.erase_by_label([f"person:{customer}"])

    async def _check_customer(self, customer: str) -> None:
        registered, _ = (await self.events.read_stream(customer_stream(customer)))[0]
        if not isinstance(registered, CustomerRegistered):
            raise NotFound(f"there is no customer {customer}")
