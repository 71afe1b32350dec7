"""The receipt of an erasure: each known copy of the data, and whether it is clear (rule 142).

A receipt covers all deletion records that existed when it was first issued. Its id says which those are, so
it can be asked for again. One that is limited to some streams has an alias in
place of their number, under which the cluster stores what it covers (rule 159).
"""

import re
from collections.abc import AsyncIterable
from hashlib import blake2b
from typing import Any, NamedTuple

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.packing import Natural
from allsource.storage.model.printable import pluralize
from allsource.storage.model.times import rfc3339

_ID = re.compile(r"([0-9]{1,18})-([0-9]{1,17})-([0-9a-f]{6})")

ALIASES = range(10**17, 10**18)
"""No store has so many deletion records, and clients of 0.13 accept these numbers in an id."""

UNSEEN = (
    "backups, exports and copied checkpoints that this receipt does not list",
    "a database or cluster from which this store was moved, restored or imported",
    "what applications and consumer groups without a table or notices have stored, logged or sent",
    "what a read model has kept from the erasures before it was given notices=True",
    "what read models and exports keep of deleted events, unless an erasure covers their stream or label",
    "after an erasure by label, the events and timers of appends without the label",
    "rows of an outbox that are not relayed yet",
    "deleted rows of an outbox or a read model in their database's logs, statistics and unvacuumed files",
    "stream names, tags and event types, which an erasure keeps",
    "freed blocks and snapshots of the disks",
)
"""The kinds of copies that no store can see."""
UNSEEN_IN_POSTGRESQL = ("PostgreSQL's write-ahead log, its archives, standbys and dumps",)
UNSEEN_IN_NAMESPACE = ("all streams outside the namespaces of this receipt",)


class DataCopy(NamedTuple):
    """A place that may hold erased data."""

    kind: str
    """`replicas` (those of one node), `database`, `checkpoint`, `directory`, `read_model` or `group`."""
    name: str
    problem: str = ""
    """Why it may still hold the data; empty if it is clear."""
    next_step: str = ""
    """What to do about the problem; empty if it is clear, or in progress."""

    @property
    def is_clear(self) -> bool:
        """Whether it holds none of the data."""
        return not self.problem

    @property
    def is_in_progress(self) -> bool:
        """Whether the data is being removed, so that there is nothing to do but wait."""
        return bool(self.problem) and not self.next_step


class ErasureReceipt(NamedTuple):
    """What is left of the data that was deleted or erased before the receipt was first issued."""

    receipt_id: str
    """Pass it to ask about the same erasures again."""
    copies: tuple[DataCopy, ...]
    unseen: tuple[str, ...]
    """The kinds of copies that the store cannot see."""
    namespaces: tuple[str, ...] = ()
    """For a namespace's user, those that it covers. Empty if it covers the whole store."""
    barrier_us: Natural = 0
    """If it is limited to some streams, the time of the newest timer barrier that it covers. That can be
    later than the time in its id."""

    @property
    def is_complete(self) -> bool:
        """Whether all `copies` are clear."""
        return all(copy.is_clear for copy in self.copies)


class ReceiptId(NamedTuple):
    """The deletion records that a receipt covers."""

    deletions: int
    """Their number in all partitions."""
    until_us: int
    """The timestamp of the newest that needs a receipt (rule 163)."""
    store: str
    """See `store_digest`."""
    alias: int = 0
    """What the id of a limited receipt shows in place of `deletions`. `parse` returns it in both fields."""

    def __str__(self) -> str:
        return f"{self.alias or self.deletions}-{self.until_us}-{self.store}"

    @classmethod
    def parse(cls, text: object) -> ReceiptId:
        """Raises `InvalidRequest`."""
        if not (match := isinstance(text, str) and _ID.fullmatch(text)):
            raise InvalidRequest("this is not a receipt's id, which looks like 12-1769860800000000-3f1c2a")
        number = int(match[1])
        return cls(number, int(match[2]), match[3], number if number in ALIASES else 0)


def store_digest(founding_id: str) -> str:
    """What tells a store's receipts from those of another store, such as a restored cluster."""
    return blake2b(founding_id.encode(), digest_size=3).hexdigest()


def of_another_store(receipt: ReceiptId) -> InvalidRequest:
    """The error for an id that this store has not issued."""
    return InvalidRequest(
        f"receipt {receipt} is of another store, or a restore has undone its erasure; erase the data in"
        " this store"
    )


def not_scavenged(kind: str, name: str) -> DataCopy:
    """A copy for which no scavenge has been confirmed, and none is in progress."""
    return DataCopy(kind, name, "no scavenge has confirmed the erasure", START)


START = "start a scavenge with `allsource receipt`"
"""The next step of a copy that is `not_scavenged`."""


NAMED_TIMERS_MAX = 20


class ErasedTimers(NamedTuple):
    """The pending timers that may have been set together with erased events (rule 146)."""

    total: int = 0
    first: tuple[str, ...] = ()
    """The descriptions of up to `NAMED_TIMERS_MAX`."""


async def summarized(timers: AsyncIterable[tuple[str, str]]) -> ErasedTimers:
    """Count the timers with these streams and names."""
    total, first = 0, list[str]()
    async for stream, name in timers:
        if (total := total + 1) <= NAMED_TIMERS_MAX:
            first.append(f"{name!r} of stream {stream!r}")
    return ErasedTimers(total, tuple(first))


def with_erased_timers(kind: str, name: str, total: int, which: str) -> DataCopy:
    """A copy that has `ErasedTimers`. `which` names them, or says where their names are."""
    return DataCopy(
        kind,
        name,
        f"{pluralize(total, 'pending timer')} may hold the data of erased events: {which}",
        "cancel each with `allsource append STREAM --no-event --cancel-timer NAME`, or set it again"
        " to keep it",
    )


def namespaces_text(names: tuple[str, ...]) -> str:
    """These namespaces in a sentence."""
    return f"the namespace{'s' * (len(names) > 1)} {', '.join(names)}"


def receipt_json(receipt: ErasureReceipt) -> dict[str, Any]:
    """The receipt as the HTTP API and the commands show it."""
    until_us = ReceiptId.parse(receipt.receipt_id).until_us
    return {
        "id": receipt.receipt_id,
        "until": rfc3339(until_us) if until_us else None,
        "complete": receipt.is_complete,
        "copies": [{**copy._asdict(), "clear": copy.is_clear} for copy in receipt.copies],
        "unseen": list(receipt.unseen),
        **({"namespaces": list(receipt.namespaces)} if receipt.namespaces else {}),
    }
