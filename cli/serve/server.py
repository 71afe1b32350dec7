"""Builds a node's HTTP application over a database, and runs it."""

import asyncio
import gc
import os
import resource
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from tempfile import NamedTemporaryFile

from aiohttp import web
from structlog.typing import FilteringBoundLogger

from allsource.cli.output import may_show_credential, say
from allsource.cli.serve.service import DatabaseService
from allsource.cli.serve.status import SERVER_METRICS, ServerStatus
from allsource.cli.web import console_link
from allsource.cluster.budgets.descriptors import caps_for
from allsource.cluster.budgets.fair_share import FairShares
from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.cluster.transport.certificates import CertificateFiles, ServerCertificates
from allsource.cluster.transport.server import worked_us
from allsource.config.server import NAME, ServerSettings
from allsource.config.values import written_address
from allsource.database.queues import Tasks
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.pipeline import Admission
from allsource.node.assembly import clock_us
from allsource.node.daemon import LEAVE_TIMEOUT_S, Signals
from allsource.node.http.app import Administration, Health, make_app
from allsource.node.http.bodies import MSGPACK_VALUES
from allsource.node.http.database import explaining_outages, refusing_changes
from allsource.node.http.listener import ListenerLimits
from allsource.node.http.server import HttpServer
from allsource.node.http_access import access_of, log_new_certificates, port_monitors, users_watcher
from allsource.node.observe.audit import Audit
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.metrics import LockFreeMetrics
from allsource.node.observe.prometheus import render
from allsource.node.service_manager import notify_ready
from allsource.node.tuning import raise_descriptors, tune_memory
from allsource.storage.concurrency.event_loop import keep_running, new_event_loop
from allsource.storage.model.stream_names.namespaces import NO_NAMESPACES
from allsource.storage.process_log import node_log

_GC_THRESHOLDS = 15_000, 2, 2
"""Each subscription leaves the reference cycles of its tasks. A node's rare full collections would let
those add up, and a server has no heartbeat that a collection could delay."""


class Server:
    """The components of a server. The constructor raises `ConfigFault` or `BadCertificates`."""

    def __init__(
        self,
        url: str,
        settings: ServerSettings,
        host: str,
        port: int,
        log: FilteringBoundLogger,
        *,
        read_only: bool = False,
    ) -> None:
        self._settings, self._log, self._audit = settings, log, Audit(log)
        self._metrics = LockFreeMetrics()
        self._instruments = instruments = Instruments(self._metrics)
        limits = settings.limits
        self.users = users = users_watcher(settings, NAME, self._audit, log)
        certificates = _certificates(settings, log)
        self._ports = ports = port_monitors(NAME, users, certificates, clock_us, log)
        accounts = Accounts(
            users.named if users else lambda name: None,
            clock_us,
            instruments.limited,
            partial(ports.connection_limits.reached, "user"),
        )
        shares = FairShares(clock_us, worked_us, lambda name: accounts.limits_of(name).inflight)
        if users is not None:
            users.on_change.append(lambda before, after: shares.reload_limits())
        self.service = DatabaseService(
            url,
            limits,
            accounts,
            instruments,
            lambda: users.now.namespaces if users else NO_NAMESPACES,
            read_only=read_only,
        )
        self.status = ServerStatus(self.service, ports, log)
        caps = caps_for(resource.getrlimit(resource.RLIMIT_NOFILE)[0], nodes=0)
        self.http = HttpServer(
            self._build_app(host, Admission(shares, accounts, clock_us, instruments.refused, self._audit)),
            host,
            port,
            limits=ListenerLimits(caps.http, limits.held_bytes_max),
            certificates=certificates,
            accepts_plain=settings.tls.is_optional,
            on_limit=ports.connection_limits.reached,
        )

    def _build_app(self, host: str, admission: Admission) -> web.Application:
        settings, status = self._settings, self.status
        app = make_app(
            self.service,
            limits=settings.limits,
            partitions=self.service.partitions,
            node_id=NAME,
            health=Health(
                metrics_render=lambda: render(self._metrics, status.samples(), {}, SERVER_METRICS),
                readiness=status.waits_for,
                partial_readiness=status.reads_wait_for,
                answered=self._instruments.http_answered,
                batched=self._instruments.http_batched,
            ),
            access=access_of(
                settings,
                self.users,
                admission,
                self._audit,
                self._ports.insecure_callers,
                hosts=[host],
                founding_id=lambda: status.founding_id,
                client_secrets=[settings.client_secret],
            ),
            administration=Administration(retention=lambda: self.service),
            database=status.describe,
        )
        app[MSGPACK_VALUES] = settings.http.msgpack_data == "values"
        app.middlewares.append(explaining_outages(lambda: status.outage))
        if self.service.read_only:
            app.middlewares.append(refusing_changes)
        return app

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Serve during the block. Afterwards, the members of HTTP workers store their positions first."""
        status, tasks = self.status, Tasks()
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self.service.close)
            await self.service.open()
            await status.probe()
            stack.push_async_callback(tasks.cancel)
            tasks.start(keep_running(status.keep_probing, "probing the database"))
            tasks.start(keep_running(status.keep_counting_holds, "measuring retention"))
            tasks.start(self._ports.certificates.run(self._log))
            if self.users is not None:
                self.users.start()
                stack.push_async_callback(self.users.stop)
            await self.http.start(advice="choose another --host or --port")
            stack.push_async_callback(self.http.stop)
            stack.push_async_callback(self.http.drain, LEAVE_TIMEOUT_S)
            yield


def _certificates(settings: ServerSettings, log: FilteringBoundLogger) -> ServerCertificates | None:
    if not settings.tls.is_on:
        return None
    cert, key, _, ca = settings.tls.files(NAME)
    subject = CertificateSubject(settings.cluster_name, "node", NAME)
    return ServerCertificates(
        CertificateFiles(cert, key, cert, ca), subject, on_change=partial(log_new_certificates, log)
    )


def run_server(
    url: str,
    settings: ServerSettings,
    host: str,
    port: int,
    *,
    read_only: bool,
    warnings: Sequence[str],
    token: str,
) -> None:
    """Serve until a stop signal. `warnings` are logged first. A `token` is shown to the user alone."""

    async def run(log: FilteringBoundLogger) -> None:
        server = Server(url, settings, host, port, log, read_only=read_only)
        async with server.running(), AsyncExitStack() as files:
            signals = Signals(asyncio.get_running_loop())
            if server.users is not None or settings.tls.is_on:  # changed certificates need no signal
                signals.on_hangup(server.users.reload_now if server.users else lambda: None)
            address = (
                f"{'https' if settings.tls.is_on else 'http'}://{written_address(host, server.http.port)}/"
            )
            log.info("serving", url=address, database=server.service.description, read_only=read_only)
            if token and settings.http.console:
                files.enter_context(_handed_over("web console", console_link(address, token)))
            elif token:
                files.enter_context(_handed_over("token", token))
            tune_memory()
            gc.set_threshold(*_GC_THRESHOLDS)
            notify_ready()
            await signals.stop.wait()
            log.info("stopping")

    raise_descriptors()
    with node_log(settings.log, NAME) as log, asyncio.Runner(loop_factory=new_event_loop) as runner:
        for sentence in warnings:
            log.warning(sentence)
        runner.run(run(log))


@contextmanager
def _handed_over(name: str, credential: str) -> Iterator[None]:
    """Show a credential in a terminal. Otherwise keep it in a private file during the block."""
    if may_show_credential():
        say(f"{name}: {credential}")
        yield
        return
    with ExitStack() as files:
        try:
            file = files.enter_context(
                NamedTemporaryFile("w", prefix="allsource-serve-", delete_on_close=False)
            )
            os.write(file.fileno(), f"{credential}\n".encode())
            say(f"{name}: in the private file {file.name}")
        except OSError as error:  # probes, timers and retention need no credential
            say(
                f"{name}: cannot be written to a private file ({error.strerror}). Set `client_secret` in"
                " the config file, or TMPDIR to a writable directory"
            )
        yield
