"""Supervises the nodes of one machine: `allsource node` for an entry with `processes`.

Each node is a child process, which the kernel kills if the supervisor dies. A node that exits is restarted
with backoff, for as long as the supervisor runs, as systemd would restart a single node. A node whose exit
status calls for an operator stays down while the others continue, because they hold other partitions.

The nodes' output passes through the supervisor's own log, so a blocked standard error stops nobody.
"""

import asyncio
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from structlog.typing import FilteringBoundLogger

from allsource.cli.control.adopted import listener
from allsource.cli.control.processes import NodeProcess, node_command
from allsource.cli.launch.supervisor import Child, Supervisor
from allsource.cli.output import note
from allsource.cli.preflight import reject_pipes
from allsource.config.listening import http_listen_address, listen_address
from allsource.config.schema import NodeSettings, Settings
from allsource.node.replica.exit import EXIT_LEFT, EXIT_STORAGE, EXIT_SYNC_FAILED
from allsource.node.service_manager import notify_ready
from allsource.storage.process_log import node_log

_NEEDS_OPERATOR = (EXIT_SYNC_FAILED, EXIT_STORAGE, 2, EXIT_LEFT)
"""The statuses that a restart does not cure, the gravest first. 2 means invalid settings."""
_POLL_S = 0.2


def supervise(
    settings: Settings,
    file: Path,
    nodes: Sequence[NodeSettings],
    options: Sequence[str],
    warnings: Sequence[str],
) -> int:
    """Run the nodes until a signal arrives or none is left, and return the exit status. Each node's command
    gets `options`. `warnings` are logged first."""
    reject_pipes(settings, file, nodes)
    with node_log(settings.log, nodes[0].id) as log:
        log = log.bind(process="supervisor")
        for sentence in warnings:
            log.warning(sentence)
        children = [
            Child(NodeProcess(node.id, [*node_command(file, node.id), *options], output=subprocess.PIPE))
            for node in nodes
        ]
        is_requested = asyncio.run(_run(settings, nodes, children, log)) == 0
    statuses = {child.exit_status for child in children}
    reported = (EXIT_SYNC_FAILED,) if is_requested else _NEEDS_OPERATOR
    return next((status for status in reported if status in statuses), 0)


async def _run(
    settings: Settings, nodes: Sequence[NodeSettings], children: Sequence[Child], log: FilteringBoundLogger
) -> int:
    supervisor = Supervisor(
        children, _Log(log), restart=True, gives_up=lambda child: child.exit_status in _NEEDS_OPERATOR
    )

    def reload() -> None:
        for child in children:
            child.node.hang_up()

    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, supervisor.stop)
    # SIGHUP means what it means to a single node (`node.daemon`).
    if settings.auth.users_file or settings.tls.is_on:
        loop.add_signal_handler(signal.SIGHUP, reload)
    elif signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        loop.add_signal_handler(signal.SIGHUP, supervisor.stop_gracefully)
    announcing = asyncio.create_task(_announce(settings, nodes, children, log))
    try:
        return await supervisor.run()
    finally:
        announcing.cancel()


async def _announce(
    settings: Settings, nodes: Sequence[NodeSettings], children: Sequence[Child], log: FilteringBoundLogger
) -> None:
    """Report once that the machine has started: a node listens, and each other one listens or has exited.

    A service manager stops a service that does not start in time, so one faulty node must not delay this.
    Nor does it wait for a quorum, or the first machine of a cluster could never finish starting.
    """

    def listens(node: NodeSettings, child: Child) -> bool:
        addresses = (listen_address(settings, node), http_listen_address(settings, node))
        return child.is_up and all(listener(port, host) == child.node.pid for host, port in addresses)

    while True:
        up = [child.id for node, child in zip(nodes, children, strict=True) if listens(node, child)]
        down = [child for child in children if child.id not in up and not child.has_left]
        if up and all(child.starts > 1 or child.exit_status is not None for child in down):
            break
        await asyncio.sleep(_POLL_S)
    if down:
        ids = " ".join(child.id for child in down)
        log.warning("only some nodes of this machine are listening", nodes=" ".join(up), down=ids)
    else:
        log.info("all nodes of this machine are listening", nodes=" ".join(up))
    notify_ready()


class _Log:
    """Writes what the supervisor reports to the log."""

    def __init__(self, log: FilteringBoundLogger) -> None:
        self._log = log

    def started(self, child: Child) -> None:
        self._log.info("started a node", node=child.id, pid=child.node.pid)

    def said(self, child: Child, line: str) -> None:
        note(line)  # `node_log` has replaced standard error with a stream that never blocks

    def ended(self, child: Child, again_in_s: float | None) -> None:
        log = self._log.bind(node=child.id, status=child.exit_status)
        if again_in_s is not None:
            log.warning("a node has exited; restarting it", in_s=round(again_in_s, 1))
        elif child.has_left:
            log.info("the cluster has removed a node; its data directory can be deleted")
        else:
            log.error("a node has exited and stays down; correct the cause, then restart `allsource node`")

    def stopping(self) -> None:
        self._log.info("stopping all nodes of this machine")
