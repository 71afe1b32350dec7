"""The status, the readiness and the metrics of a server.

Probes and scrapes must not wait for the database, so a task reads its status regularly. The costs of
measuring groups and retention grow with the store, so those are measured only while somebody asks.
"""

import asyncio
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from time import monotonic

import msgspec
from structlog.typing import FilteringBoundLogger

from allsource.cli.nodes.database_status import retention_holds, store_view
from allsource.cli.serve.service import DatabaseService
from allsource.config.version import VERSION
from allsource.node.group_states import GroupStates
from allsource.node.http.database import DatabaseView
from allsource.node.observe import metrics as names
from allsource.node.observe.ports import PortMonitors
from allsource.node.observe.prometheus import METRICS, Gauge, Sample
from allsource.node.status import hold_samples
from allsource.storage.model.cleanup.retention_plan import Hold
from allsource.storage.model.errors import AllsourceError, Unavailable

PROBE_EVERY_S = 2.0
PROBE_TIMEOUT_S = 5.0
HOLDS_PAUSE_S, HOLDS_PAUSE_MAX_S, _HOLDS_PAUSE_FACTOR = 10.0, 120.0, 50
"""The bounds of the pause after a count of the holds, and its ratio to the count's duration."""

_STORE = ("cluster", "store")
"""The labels that a worker gives the same metrics, so that the alert rules cover both."""
_GROUP = (*_STORE, "group")
_AS_ON_A_NODE = (
    *("build_info", "ready", "uptime_seconds", "connections_refused", "reload_failed"),
    *("certificate_expiring", "certificate_expiry_seconds"),
    *(names.EVENTS, names.APPENDS, names.BYTES, names.DUPLICATES, names.CONFLICTS, names.UNKNOWN_OUTCOMES),
    *(names.REJECTIONS, names.LIMITED, names.ERRORS, names.HTTP_ANSWERS, names.HTTP_BATCHED_APPENDS),
    *(names.COMMIT, names.QUERY, names.DELETED_PASSED),
)
SERVER_METRICS = {
    **{name: METRICS[name] for name in _AS_ON_A_NODE},
    "server_info": Gauge("Labels that identify the store of this server.", _STORE),
    "database_size_bytes": Gauge("The size of the store's tables and indexes.", _STORE),
    "timers_late_seconds": Gauge("For how long the first overdue timer has waited, or 0.", _STORE),
    "retention_suspended": Gauge(METRICS["retention_suspended"].text, _STORE),
    "retention_held_events": Gauge("Expired events that wait for the consumer group.", _GROUP),
    "retention_held_by_parked_events": Gauge(METRICS["retention_held_by_parked_events"].text, _GROUP),
    "group_members": Gauge("Members of the group that hold partitions.", _GROUP),
    "group_events_behind": Gauge("The lag of the group, in events.", _GROUP),
    "group_oldest_unhandled_age_seconds": Gauge("The age of its oldest unhandled event, or 0.", _GROUP),
    "group_parked_events": Gauge("The parked events of the group.", _GROUP),
    "group_retry_age_seconds": Gauge("How long the group's longest retry has been failing, or 0.", _GROUP),
}


class ServerStatus:
    """What a server reports about itself and its database."""

    def __init__(self, service: DatabaseService, ports: PortMonitors, log: FilteringBoundLogger) -> None:
        self.founding_id = ""
        self.outage = ""
        """Why the last probe has failed, or empty."""
        self._ports = ports
        self._service, self._log = service, log
        self._view: DatabaseView | None = None
        """The result of the last probe; None if that has failed."""
        self._reading = asyncio.Lock()
        """Lets the callers of `describe` use only one connection."""
        self._groups = GroupStates(service.partitions)
        self._holds: list[Hold] | None = None
        self._are_holds_wanted, self._have_policies_changed = asyncio.Event(), asyncio.Event()
        self._policies_version = 0

    async def describe(self, timeout_s: float) -> DatabaseView:
        """Read the status. Raises `Unavailable` during an outage."""
        self._are_holds_wanted.set()
        return await self._read(timeout_s, self._reading)

    async def _read(self, timeout_s: float, lock: asyncio.Lock | None = None) -> DatabaseView:
        try:
            async with asyncio.timeout(timeout_s), lock or nullcontext():
                view = await self._service.with_store(store_view)
        except TimeoutError:
            raise Unavailable(f"{self._service.description} did not respond in {timeout_s:g} s") from None
        if view["policies_version"] != self._policies_version:
            self._policies_version, self._holds = view["policies_version"], None
            self._have_policies_changed.set()
        ports = self._ports
        sources = ports.certificates, ports.reloads, ports.tokens, ports.connection_limits
        view |= {
            "version": VERSION,
            "read_only": self._service.read_only,
            "warnings": [warning for source in sources for warning in source.warnings()],
            "retention_holds": None if self._holds is None else [hold._asdict() for hold in self._holds],
        }
        return msgspec.convert(view, DatabaseView)

    async def probe(self) -> None:
        """Update the readiness and the metrics of the database."""
        try:
            view = await self._read(PROBE_TIMEOUT_S)
        except AllsourceError as error:
            if not self.outage:
                self._log.warning("the database is unavailable", reason=error.message)
            self._view, self.outage = None, error.message
            return
        if self.outage:
            self._log.info("the database is available again")
        self._view, self.outage, self.founding_id = view, "", view.founding_id

    async def keep_probing(self) -> None:
        """Probe until cancelled."""
        while True:
            await asyncio.sleep(PROBE_EVERY_S)
            await self.probe()

    async def keep_counting_holds(self) -> None:
        """Count what groups hold back from retention, after each request for it, until cancelled."""
        while await self._are_holds_wanted.wait():
            self._are_holds_wanted.clear()
            self._have_policies_changed.clear()
            began, holds, pause_s = monotonic(), None, HOLDS_PAUSE_S
            try:
                holds = await self._service.with_store(retention_holds)
                pause_s = max(pause_s, _HOLDS_PAUSE_FACTOR * (monotonic() - began))
            except AllsourceError as error:
                self._log.warning("cannot count the events that groups hold back", reason=error.message)
            self._holds = None if self._have_policies_changed.is_set() else holds
            with suppress(TimeoutError):
                async with asyncio.timeout(min(pause_s, HOLDS_PAUSE_MAX_S)):
                    await self._have_policies_changed.wait()

    def reads_wait_for(self) -> list[str]:
        """Why the server cannot serve reads. The probes are public, so the details are only in the log."""
        return [
            *([] if self._view else ["the database is unavailable"]),
            *self._ports.certificates.faults(),
        ]

    def waits_for(self) -> list[str]:
        """Why the server is not ready."""
        if self._view and self._view.refuses_writes and not self._service.read_only:
            return [*self.reads_wait_for(), f"the database accepts no writes: {self._view.refuses_writes}"]
        return self.reads_wait_for()

    def samples(self) -> Iterator[Sample]:
        """The values for `SERVER_METRICS`."""
        yield "ready", not self.waits_for()
        for source in (self._ports.certificates, self._ports.reloads, self._ports.connection_limits):
            yield from (sample for sample in source.samples() if sample[0] in SERVER_METRICS)
        for sample in self._store_samples():
            labels: tuple[str, ...] = self.founding_id, "database", *sample[2:]
            yield sample[0], sample[1], *labels

    def _store_samples(self) -> Iterator[Sample]:
        yield "server_info", 1
        if (view := self._view) is None:
            return
        self._are_holds_wanted.set()
        yield "database_size_bytes", view.stored_bytes or 0
        yield "timers_late_seconds", (view.timers_late_ms or 0) / 1000
        yield "retention_suspended", view.suspended_policies is not None
        yield from hold_samples(self._holds or ())
        groups = self._groups.measured(self._service.submit, range(self._service.partitions))
        for name, figures in sorted(groups.items()):
            yield "group_members", figures.members, name
            yield "group_events_behind", figures.lag, name
            yield from figures.samples(name)
