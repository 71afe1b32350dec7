"""Reports access tokens that expire soon, and a node that cannot confirm its users."""

import time
from collections.abc import Callable, Iterator, Sequence

from allsource.cluster.membership.status import TOKEN_OF, ClusterWarning
from allsource.storage.model.times import as_datetime

NOTICE_S = 14 * 86_400
"""How long before its end a token is announced."""
UNCONFIRMED = "this node does not know the current users, because it is catching up or hears no majority"


class TokenWatch:
    """`expiries` returns the end of each token that has one, with its user."""

    def __init__(
        self,
        expiries: Callable[[], Sequence[tuple[int, str]]] = tuple,
        is_confirmed: Callable[[], bool] = lambda: True,
    ) -> None:
        self._expiries = expiries
        self._is_confirmed = is_confirmed

    def warnings(self) -> Iterator[ClusterWarning]:
        """One for each token that expires soon."""
        for end_us, user in self._expiries():
            if end_us < 1e6 * (time.time() + NOTICE_S):
                yield ClusterWarning(
                    kind="token",
                    message=f"{TOKEN_OF.format(user)} at {as_datetime(end_us):%Y-%m-%d %H:%M} UTC",
                    advice=f"Run `allsource users rotate {user}`, and give the application the new token.",
                )

    def faults(self) -> list[str]:
        """Why the node is not ready for its users."""
        return [] if self._is_confirmed() else [UNCONFIRMED]
