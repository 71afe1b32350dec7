"""Notices that a table's database has lost commits, as in a failover to an asynchronous standby.

No error need show that: a pool can reconnect by itself. A database loses only the end of its log, so it has
all commits of a claim if it has the last one. Each statement that moves a position therefore requires that
commit. The loss of the claim itself shows in the row's generation.
"""

from allsource.client.consuming.options import BatchContext, Context


class LastCommit:
    """The last commit of one claim, or of all claims of an ordered member. Handlers' threads call
    `note_advance`, and the event loop does the rest."""

    def __init__(self) -> None:
        self.place: tuple[int, int] | None = None
        """The partition and position that it has stored; None if there was none since the claim."""
        self.positions: dict[int, int] = {}
        """The last position that was stored in each partition."""
        self.advanced: Context | None = None
        """The last call that has moved a position, and may not have committed. Never a replay."""
        self.replayed: Context | None = None
        """The same for the last replay."""
        self.is_refused = False
        """Whether an `advance` has raised `PartitionLost`, which a handler may have caught."""

    def note_advance(self, context: Context, *, is_done: bool) -> None:
        """Note the outcome of a handler's `advance`."""
        if not is_done:
            self.is_refused = True
        elif context.row == context.group:
            self.advanced = context
        else:
            self.replayed = context

    def note_position(self, name: str, partition: int, position: int) -> None:
        """Note the committed position of a row."""
        call = self.advanced
        if call is not None and (call.group, call.partition, call.position) == (name, partition, position):
            self.place = partition, position
            for part in call.parts if isinstance(call, BatchContext) else (call,):
                self.positions[part.partition] = part.position
