"""typed: events as values of an application's own classes, over a client or a repository alike.

What lives here
    registry   `EventTypes`: which class is which event type, and the way from one to the other (pure)
    codecs     how values of a class become data: pydantic, msgspec, attrs, dataclasses (pure)
    upcasting  the data of old events, lifted to what the program knows today (pure)
    store      `Typed`: appending and reading values
    snapshots  `Snapshots`: the state that a stream's events lead to, without reading all of them again
    following  a subscription that brings values
    bases      a client and a repository, asked in the same words
    errors     `UnreadableEvent`

What may not
    Anything that a client does not load already: a program that uses a cluster gets no storage backend with
    this room, and one without pydantic gets no pydantic.

Trade-offs
    *A value is read back before it is stored.* It costs some microseconds of an append, and an event that
    no program can read never gets into a log that forgets nothing.

    *The version of the data stands in the metadata.* The type keeps its name, so that filters by type find
    old events too; who looks at the raw events has to look there.

    *The types are closed by their first use.* Upcasters that lead nowhere are found when the program
    starts; in return every module that registers a type must be imported by then.
"""

from allsource.typed.codecs import Codec
from allsource.typed.errors import UnreadableEvent
from allsource.typed.following import TypedBatch, TypedSubscription
from allsource.typed.registry import EventTypes, Recorded
from allsource.typed.snapshots import Loaded, Snapshots
from allsource.typed.store import Typed

__all__ = [
    "Codec",
    "EventTypes",
    "Loaded",
    "Recorded",
    "Snapshots",
    "Typed",
    "TypedBatch",
    "TypedSubscription",
    "UnreadableEvent",
]
