"""The memory budget of the HTTP API."""

from __future__ import annotations


class ByteBudget:
    """The bytes that all connections together may hold at one time."""

    def __init__(self, most: int) -> None:
        self.most = most
        self.held = 0

    def room(self) -> int:
        """How many more may be held."""
        return max(0, self.most - self.held)

    def change(self, by: int) -> None:
        """Adjust the bytes held. The caller checks `room` first."""
        self.held += by
