"""What a store without nodes records of an `allsource move`. While it has the record, it refuses appends.

A log keeps the record in its storage's metadata, and PostgreSQL in a table (`postgres.moving`).
"""

from typing import Literal

import msgspec

from allsource.storage.interface import Storage
from allsource.storage.model.errors import Rejected

MOVE_KEY = "move"


class Move(msgspec.Struct, frozen=True):
    """A move that has begun."""

    id: str
    """Tells it from an abandoned one, whose command may still run."""
    founding_id: str
    cluster: str
    """The destination's name and addresses, for messages."""
    marks: str | None
    """What the user has chosen for the application's marks."""
    stage: Literal["checking", "copying", "starting", "done"] = "checking"
    """From `starting` on, timers can fire and groups can run at the destination."""
    ends: tuple[int, ...] = ()
    """From `starting` on, the last copied position of each partition of the destination."""

    def refusal(self, where: str) -> Rejected:
        """The error of a call to the store that `where` names."""
        if self.stage == "done":
            return Rejected(
                f"{where} gets no more events, because `allsource move` has taken the store to"
                f" {self.cluster}. Use that address",
                reason="moved",
            )
        return Rejected(
            f"{where} is read-only, because `allsource move` takes it to {self.cluster}. Nothing was"
            " written. Once that command has succeeded, use the new address",
            reason="moved",
        )


def stored_move(storage: Storage) -> Move | None:
    """The record of a log."""
    stored = storage.get_meta(MOVE_KEY)
    return msgspec.json.decode(stored, type=Move) if stored else None


def store_move(storage: Storage, move: Move | None) -> None:
    """Replace or remove the record of a log. It blocks for a sync."""
    storage.put_meta({MOVE_KEY: b"" if move is None else msgspec.json.encode(move)})
