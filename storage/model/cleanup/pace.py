"""Lets the caller of a generator's steps add pauses where the generator reads the store."""

from collections.abc import Callable, Generator


class Pace:
    """This base class adds no pause. A node's pace follows the clock."""

    def read[*Arguments, T](
        self, attempt: Callable[[*Arguments], T], *arguments: *Arguments
    ) -> Generator[None, None, T]:
        """Return `attempt(*arguments)`. It may yield first, and may interrupt and repeat the call, which
        must therefore have no effect before its last lookup (`storage.pacing`)."""
        yield from ()
        return attempt(*arguments)


UNPACED = Pace()
