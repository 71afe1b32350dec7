"""The events of the booking service, and the names of their streams.

Personal data is only in `CustomerRegistered` and `NoteAdded`. The other events know a customer by id, so
they stay valid when the person is erased.
"""

from dataclasses import dataclass

from allsource import Event
from allsource.typed import EventTypes

types = EventTypes["BookingEvent"]()


@types.register("CustomerRegistered")
@dataclass(frozen=True)
class CustomerRegistered:
    email: str
    name: str


@types.register("ShowScheduled")
@dataclass(frozen=True)
class ShowScheduled:
    title: str
    seats: int


@types.register("SeatReserved")
@dataclass(frozen=True)
class SeatReserved:
    show: str
    seat: int
    customer: str


@types.register("BookingPaid")
@dataclass(frozen=True)
class BookingPaid:
    pass


@types.register("BookingExpired")
@dataclass(frozen=True)
class BookingExpired:
    seat: int
    customer: str


@types.register("NoteAdded")
@dataclass(frozen=True)
class NoteAdded:
    customer: str
    text: str


@dataclass(frozen=True)
class Erased:
    """What is left of an event whose data was erased."""

    type: str


@types.erased
def _erased(event: Event) -> Erased:
    return Erased(event.type)


BookingEvent = (
    CustomerRegistered | ShowScheduled | SeatReserved | BookingPaid | BookingExpired | NoteAdded | Erased
)


def customer_stream(customer: str) -> str:
    """All customers share a tag, because a condition applies within one."""
    return f"customer-{customer}-{{customers}}"


def show_stream(show: str) -> str:
    return f"show-{show}"


def booking_stream(show: str, booking: str) -> str:
    """The bookings of a show share a tag. Different shows spread over the partitions."""
    return f"booking-{booking}-{{{show}}}"


def note_stream(note: str) -> str:
    return f"note-{note}"


def id_in(stream: str) -> str:
    """The id of the customer, show, booking or note that has this stream."""
    return stream.split("-")[1]
