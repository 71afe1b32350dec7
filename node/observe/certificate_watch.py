"""Announces the expiry of a node's certificates: in its log, its metrics, its status and its readiness."""

import asyncio
import math
import time
from collections.abc import Callable, Iterator, Sequence

from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.status import ClusterWarning
from allsource.cluster.protocol.certificate_expiry import USES, Expiry, due
from allsource.node.observe.prometheus import Sample

CHECK_S = 60.0
REPEAT_S = 86_400.0
"""The interval between two log lines that say the same."""


class CertificateWatch:
    """Compares the certificates in use with the clock. Without TLS there are none."""

    def __init__(
        self,
        node_id: str,
        expiries: Callable[[], Sequence[Expiry]] = tuple,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """`expiries` reloads changed files. `clock` returns seconds since 1970."""
        self._node_id = node_id
        self._expiries = expiries
        self._clock = clock
        self._logged_at: dict[str, float] = {}

    def warnings(self) -> list[ClusterWarning]:
        """A warning for each certificate that expires soon or has expired."""
        now = self._clock()
        return [
            ClusterWarning(
                kind="certificate",
                message=expiry.describe(self._node_id, now),
                advice=expiry.advice,
                fails_check=expiry.disables_node(now),
            )
            for expiry in due(self._expiries(), now)
        ]

    def faults(self) -> list[str]:
        """One sentence for each expired certificate of the node's own chain."""
        return [warning.message for warning in self.warnings() if warning.fails_check]

    def samples(self) -> Iterator[Sample]:
        """The metrics, by the use of the certificates."""
        now, expiries = self._clock(), self._expiries()
        announced = {expiry.use for expiry in due(expiries, now)}
        for use in USES:
            end = min((expiry.end for expiry in expiries if expiry.use == use), default=math.nan)
            yield "certificate_expiry_seconds", end - now, use
            yield "certificate_expiring", use in announced, use

    def log_due(self, log: FilteringBoundLogger) -> None:
        """Log each warning that is new, or was last logged a day ago."""
        now = self._clock()
        recent = {text: at for text, at in self._logged_at.items() if 0 <= now - at < REPEAT_S}
        for warning in self.warnings():
            if warning.message not in recent:
                recent[warning.message] = now
                write = log.error if warning.fails_check else log.warning
                write(warning.message, advice=warning.advice)
        self._logged_at = recent

    async def run(self, log: FilteringBoundLogger) -> None:
        """Log the warnings until cancelled."""
        while True:
            self.log_due(log)
            await asyncio.sleep(CHECK_S)
