"""Counts the callers that a node accepts only in a transitional mode (`tls.mode`, `auth.anonymous`).

The operator reads these metrics to learn whether a stricter mode would reject anyone. A *call* is an
authenticated connection on the native port, and a request on the HTTP port. A subscription can stay open
for days without a new call, so open calls are reported as well as the time of the last one.
"""

from collections import Counter
from collections.abc import Callable
from typing import Literal, get_args

from allsource.cluster.membership.status import InsecureCalls

Kind = Literal["plain_peer", "plain_native", "plain_http", "anonymous_http"]
KINDS: tuple[Kind, ...] = get_args(Kind)

SOURCES_MAX = 5
"""The most addresses that are reported for one kind."""


class _Tally:
    def __init__(self) -> None:
        self.open: Counter[str] = Counter()
        """By source. The listeners' connection limits bound its size."""
        self.total = 0
        self.ended_us = 0
        self.last_source = ""


class InsecureCallers:
    """The insecure calls to one node since its start. `now_us` is a monotonic clock. `on_call` receives the
    kind and the source of each call."""

    def __init__(
        self,
        now_us: Callable[[], int] = int,
        on_call: Callable[[Kind, str], None] = lambda kind, source: None,
    ) -> None:
        self._now_us = now_us
        self._on_call = on_call
        self._tallies = {kind: _Tally() for kind in KINDS}

    def begin(self, kind: Kind, source: str) -> Callable[[], None]:
        """Count a call. Returns a function to call once, when the call ends."""
        tally = self._tallies[kind]
        tally.open[source] += 1
        tally.total += 1
        self._on_call(kind, source)

        def end() -> None:
            tally.open[source] -= 1
            if not tally.open[source]:
                del tally.open[source]
            tally.ended_us, tally.last_source = self._now_us(), source

        return end

    def metrics(self) -> list[InsecureCalls]:
        """The metrics of each kind. `quiet_s` is 0 while a call is open, and None if there never was one.
        `sources` are the addresses of open calls, or else that of the last call."""
        return [self._metrics(kind, tally) for kind, tally in self._tallies.items()]

    def _metrics(self, kind: Kind, tally: _Tally) -> InsecureCalls:
        quiet_s, sources = None, []
        if tally.open:
            quiet_s, sources = 0, [source for source, _ in tally.open.most_common(SOURCES_MAX)]
        elif tally.total:
            quiet_s, sources = (self._now_us() - tally.ended_us) // 1_000_000, [tally.last_source]
        return InsecureCalls(
            kind=kind, open=tally.open.total(), total=tally.total, quiet_s=quiet_s, sources=sources
        )
