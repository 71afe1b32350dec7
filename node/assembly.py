"""Builds a node from its components. Nothing is started here: no task, socket or timer.

Each component receives its dependencies when it is constructed. One dependency is circular: a `ServingNode`
sends on the peer links, and the links report when the node may start serving. So `PeerEvents` receives a
factory for the `ServingNode`.
"""

from __future__ import annotations

import asyncio
import os
import random
import resource
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from aiohttp import web
from structlog.typing import FilteringBoundLogger

from allsource.cluster.budgets.descriptors import caps_for
from allsource.cluster.budgets.fair_share import FairShares
from allsource.cluster.membership.addresses import AddressBook, Endpoint
from allsource.cluster.membership.changes import members_of
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import AcceptorConfig, DiallerConfig, Hello
from allsource.cluster.protocol.handshake_frames import WireLimits
from allsource.cluster.protocol.incarnations import LogEnd
from allsource.cluster.protocol.kinds import CLIENT, PEER
from allsource.cluster.protocol.user_proof import KnownUsers, NoUsers
from allsource.cluster.transport.certificates import CertificateFiles, NodeCertificates
from allsource.cluster.transport.peers import PeerLinks
from allsource.cluster.transport.server import OUTGOING_BYTES_MAX, Server, worked_us
from allsource.config.listening import http_listen_address, listen_address
from allsource.config.network_exposure import transition_of
from allsource.config.schema import Limits, Settings
from allsource.config.values import file_of, written_address
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.pipeline import Admission
from allsource.node.admission.users import User
from allsource.node.admission.watcher import UsersWatcher
from allsource.node.audit.trail import AuditTrail
from allsource.node.backups import Backups
from allsource.node.bootstrap.incarnations import IncarnationCheck
from allsource.node.bootstrap.join_state import Bootstrap, JoinState, founding_map_for
from allsource.node.bootstrap.member_formats import MemberFormats
from allsource.node.bootstrap.origins import Origins
from allsource.node.bootstrap.peer_events import PeerEvents
from allsource.node.checkpoints import Checkpoints
from allsource.node.compiled import loading
from allsource.node.console.origins import schemes_of
from allsource.node.console.site import ConsoleSite
from allsource.node.http.app import make_app
from allsource.node.http.bodies import COMPACT_RETRIES, MSGPACK_VALUES
from allsource.node.http.callers import Callers
from allsource.node.http.cluster import OldNodeCheck
from allsource.node.http.error_log import ClientErrorLog
from allsource.node.http.guards import Hosts
from allsource.node.http.listener import ListenerLimits
from allsource.node.http.proxies import Proxies
from allsource.node.http.server import HttpServer
from allsource.node.native.handler import NativeHandler, end_revoked, refusal_of
from allsource.node.observe.audit import Audit
from allsource.node.observe.insecure_callers import InsecureCallers, Kind
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.metrics import LockFreeMetrics
from allsource.node.observe.prometheus import render
from allsource.node.participation import Participation
from allsource.node.reconcile.joining import Joining
from allsource.node.reconcile.local_replicas import DamagedPartitions, LocalReplicas
from allsource.node.replica.assembly import Clocks, MapStore, ReplicaContext, build_member, log_ends_of
from allsource.node.requests.context import RequestContext
from allsource.node.requests.faults import Faults, ProtocolViolations
from allsource.node.requests.queue import LockFreeEventQueue
from allsource.node.requests.read.pages import Pages
from allsource.node.retention.peers import PeerRequests
from allsource.node.scavenging import Scavenging
from allsource.node.status import shared
from allsource.storage.interface import Storage
from allsource.storage.model.entry import FORMAT_WITH_DELETIONS
from allsource.storage.model.errors import AllsourceError, ForeignDirectory, StorageFault
from allsource.storage.model.identity import Identity
from allsource.storage.open import open_storage

_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""Only Linux has CLOCK_BOOTTIME. On macOS, CLOCK_MONOTONIC includes sleep."""


def clock_us() -> int:
    """A monotonic clock in microseconds that also runs while the machine sleeps (RULES.md rule 19)."""
    return time.clock_gettime_ns(_CLOCK) // 1000


def wall_us() -> int:
    """Microseconds since 1970. Used only for event timestamps."""
    return time.time_ns() // 1000


Addresses = Mapping[str, tuple[str, int]]
"""Host and port by node."""
PEERS_EXPECTED = 15
"""File descriptors are reserved for at least this many members, because a cluster can grow."""


class Parts(NamedTuple):
    """A node's components, in the order in which they are started."""

    storage: Storage
    server: Server
    http: HttpServer
    peer_events: PeerEvents
    joining: Joining
    links: PeerLinks
    participation: Participation
    users: UsersWatcher | None
    """None without a users file."""
    trail: AuditTrail
    certificates: NodeCertificates | None
    """None without TLS."""


def build_node(
    settings: Settings,
    node_id: str,
    storage: Storage,
    log: FilteringBoundLogger,
    *,
    left: Callable[[str], None],
    join_addresses: Sequence[str] = (),
    stop: Callable[[str], None] = lambda reason: None,
    obsolete: str = "",
) -> Parts:
    """Build a node on its opened storage.

    - `left` is called with the reason when the cluster removes this node.
    - `join_addresses`: HTTP addresses of the cluster to join, besides those in the settings.
    - `stop` is called with the reason when this node must stop because of another cluster or founder.
    - `obsolete`: the founding id of a cluster whose claim on this node's name is to be ignored.

    Raises `NodeRemoved` if the cluster has already removed this data directory, `TooFewDescriptors` if the
    limit on open files is too low, and `ConfigFault` if the users file is invalid.
    """
    loop, clocks = asyncio.get_running_loop(), Clocks(clock_us, wall_us)
    certificates = _certificates(settings, node_id, log)
    dials_with = certificates if settings.tls.is_dialled else None
    metrics = LockFreeMetrics()
    instruments = Instruments(metrics)
    queue: LockFreeEventQueue[RequestContext] = LockFreeEventQueue(settings.limits.queue_capacity)
    identity = storage.identity
    bootstrap = Bootstrap(
        storage,
        node_id,
        identity.replica_id,
        founding_map_for(settings, storage),
        incarnation=identity.incarnation,
        joins=bool(join_addresses),
        waits=True,
    )
    if obsolete:
        bootstrap.ignore(obsolete)
    _check_join_state(bootstrap)
    formats = MemberFormats(bootstrap, storage, log)
    trail = AuditTrail(
        node_id,
        lambda: participation.member.service.submit if participation.member is not None else None,
        log,
        steady_us=clocks.steady,
        wall_us=clocks.wall,
    )
    audit = Audit(log, trail.take)
    users = _users(settings, node_id, audit)
    accounts = Accounts(users.named if users is not None else _no_user, clocks.steady, instruments.limited)
    shares = FairShares(clocks.steady, worked_us, lambda name: accounts.limits_of(name).inflight)
    participation = Participation(
        settings,
        node_id,
        storage,
        queue,
        newest_map=lambda: bootstrap.map,
        missing=bootstrap.missing,
        log_ends=lambda: _log_ends(storage, settings.partitions + 1),
        conflict=lambda: bootstrap.conflict,
        founding_id=lambda: bootstrap.founding_id,
    )
    address_book = AddressBook(
        node_id, members_of(settings), lambda: bootstrap.map, lambda peer: links.reached_at(peer)
    )
    participation.view.locate = address_book.locate
    participation.view.format_of = formats.format_of
    insecure = InsecureCallers(clocks.steady, partial(_log_insecure_call, ClientErrorLog(log)))
    participation.view.insecure_callers = insecure
    incarnation_check = IncarnationCheck(
        bootstrap,
        log,
        log_ends=lambda: participation.now.log_ends(),
        acknowledged_by=lambda peer: participation.now.acknowledged_by(peer),
        is_serving=lambda: participation.member is not None,
        removed=left,
    )

    def remember(newest: ClusterMap) -> None:
        bootstrap.adopt(newest)
        links.set_members(bootstrap.addresses)
        server.recheck_peers(bootstrap.refusal_of)

    def on_admitted(by_map: ClusterMap) -> None:
        incarnation_check.on_admitted(by_map)
        links.set_members(bootstrap.addresses)
        peer_events.joined()

    def join_at(addresses: Sequence[str]) -> None:
        joining.add_addresses(addresses)
        peer_events.ask_to_join()

    def dialled_by(hello: Hello, again: bool) -> None:
        """A peer that connects to this node is up, so connect back to it without the usual backoff."""
        if hello.listens_at is not None:
            links.announced(
                hello.node_id, address_book.announce(hello.node_id, Endpoint(*hello.listens_at))
            )
        links.peer_dialled_in(hello.node_id, again=again)

    def disconnect(peers_too: bool) -> None:
        for connection in server.connections:
            if connection.hello is not None and (peers_too or connection.hello.role == CLIENT):
                connection.close()

    def has_no_events() -> bool:
        groups = participation.member.core.groups if participation.member is not None else {}
        return all(p in groups and groups[p].log.next_position == 1 for p in range(settings.partitions))

    origins = Origins(
        bootstrap,
        identity,
        log,
        join=join_at,
        stop=stop,
        disconnect=disconnect,
        is_connected=lambda peer: links.reached_at(peer) is not None,
        has_no_events=has_no_events,
    )

    def refuse(peer: str, error: ProtocolError) -> None:
        """Close the connections with a peer, so that it must pass a handshake again."""
        server.recheck_peers(lambda node, replica_id: error if node == peer else None)
        links.set_members({node: at for node, at in bootstrap.addresses.items() if node != peer})
        links.set_members(bootstrap.addresses)

    def poll(pages: Pages, commit: int) -> None:
        origins.poll(pages, commit)
        formats.poll(refuse)

    map_store = MapStore(
        lambda: bootstrap.map, remember=remember, left=left, poll=poll, locate=address_book.locate
    )
    joining = Joining(
        [
            *join_addresses,
            *(written_address(one.host, one.http_port) for one in settings.nodes if one.id != node_id),
        ],
        settings.secret,
        _join_request(settings, node_id, identity),
        log,
        on_admitted=on_admitted,
        certificates=dials_with,
    )
    peer_events = PeerEvents(
        bootstrap,
        incarnation_check,
        participation,
        lambda: build_member(
            ReplicaContext(
                settings,
                node_id,
                storage,
                links,
                map_store,
                queue,
                shared(participation.view.describe, participation.view.stamp, clocks.steady),
                instruments,
                log,
                loop,
                clocks,
                seed=int.from_bytes(os.urandom(8), "big"),
                has_many_users=shares.compete,
                tag_bytes_of=lambda user: accounts.limits_of(user).tag_bytes,
                deletion_refusal=formats.deletion_refusal,
            )
        ),
        log,
        asks_to_join=joining.ask,
        stop=stop,
    )
    links = _build_links(
        settings,
        identity,
        bootstrap.addresses,
        address_book,
        incarnation_check,
        origins,
        formats,
        peer_events,
        dials_with,
    )
    caps = caps_for(resource.getrlimit(resource.RLIMIT_NOFILE)[0], max(PEERS_EXPECTED, len(settings.nodes)))
    me = settings.node(node_id)
    native_at, http_at = listen_address(settings, me), http_listen_address(settings, me)
    admission = Admission(shares, accounts, clocks.steady, instruments.refused, audit)
    server = Server(
        NativeHandler(
            participation,
            admission,
            users.named if users is not None else _no_user,
            Faults(log, instruments, clocks.steady).met,
        ),
        _acceptor(
            settings,
            identity,
            bootstrap,
            address_book,
            incarnation_check,
            origins,
            formats,
            users or NoUsers(),
        ),
        *native_at,
        on_peer=dialled_by,
        outgoing_bytes_max=_outgoing_bytes_max(settings.limits),
        held_bytes_max=settings.limits.held_bytes_max,
        connections_max=caps.clients,
        unauthenticated_max=caps.unauthenticated,
        on_refusal=incarnation_check.refused_by,
        on_violation=ProtocolViolations(log, instruments, clocks.steady).heard,
        on_error=partial(_log_rejected_connection, ClientErrorLog(log)),
        certificates=certificates,
        on_wrong_secret=lambda origin: audit.on_rejected("", origin, "connect", "wrong key or token"),
        shares=shares,
        refusal_of=partial(refusal_of, accounts),
        on_plain=partial(_count_plain, insecure) if settings.tls.is_optional else None,
    )
    links.arriving_bytes = server.arriving_bytes
    if users is not None:
        users.on_change.append(lambda before, after: shares.reload_limits())
        users.on_change.append(lambda before, after: end_revoked(server.connections, before, after))
    http = HttpServer(
        _http_app(
            settings,
            node_id,
            storage,
            participation,
            metrics,
            instruments,
            users,
            audit,
            admission,
            partial(formats.check_newcomer, peers=links),
            _console(settings, bootstrap, address_book),
            PeerRequests(participation.view.http_addresses_of_peers, settings.secret, dials_with),
        ),
        *http_at,
        limits=ListenerLimits(caps.http, settings.limits.held_bytes_max),
        certificates=certificates,
        accepts_plain=settings.tls.is_optional,
    )
    return Parts(
        storage, server, http, peer_events, joining, links, participation, users, trail, certificates
    )


def _no_user(name: str) -> User | None:
    return None


def _users(settings: Settings, node_id: str, audit: Audit) -> UsersWatcher | None:
    """A watcher for the users file, if the settings name one."""
    path = settings.auth.users_file
    return UsersWatcher(file_of(path, node_id), audit) if path else None


def _certificates(settings: Settings, node_id: str, log: FilteringBoundLogger) -> NodeCertificates | None:
    """The node's certificates, if the cluster uses TLS. Raises `BadCertificates`."""
    tls = settings.tls
    if not tls.is_on:
        return None

    def changed(error: AllsourceError | None) -> None:
        if error is None:
            log.info("loaded new certificates; new connections use them")
        else:
            log.error("the changed certificates are invalid; keeping the old ones", reason=error.message)

    files = CertificateFiles(*tls.files(node_id))
    return NodeCertificates(
        files, CertificateSubject(settings.cluster_name, "node", node_id), on_change=changed
    )


def _log_rejected_connection(error_log: ClientErrorLog, why: str, origin: str) -> None:
    error_log.client("rejected a connection on the peer port", why=why, peer=origin)


def _log_insecure_call(error_log: ClientErrorLog, kind: Kind, origin: str) -> None:
    error_log.client(f"accepted a call that a stricter mode would reject ({kind})", peer=origin)


def _count_plain(insecure: InsecureCallers, hello: Hello, origin: str) -> Callable[[], None]:
    return insecure.begin("plain_peer" if hello.role == PEER else "plain_native", origin)


def _log_ends(storage: Storage, partitions: int) -> list[LogEnd]:
    """The log ends of a node that has not joined yet."""
    kept = LocalReplicas(storage, partitions).kept
    return log_ends_of(DamagedPartitions(storage, sorted(kept)).states())


class NodeRemoved(StorageFault):
    """The cluster has removed the node that this data directory belongs to."""

    code = "taken_out"


def _check_join_state(bootstrap: Bootstrap) -> None:
    """Refuse to start with a data directory that no longer belongs to a member."""
    if bootstrap.join_state is JoinState.REMOVED:
        raise NodeRemoved(
            "the cluster has removed this node, and nothing in its data directory is needed any more. "
            "To join again, start the node with an empty data directory"
        )
    if bootstrap.conflict and bootstrap.join_state is not JoinState.FORMING:
        raise ForeignDirectory(bootstrap.conflict)


def _join_request(settings: Settings, node_id: str, identity: Identity) -> dict[str, Any]:
    """The body of this node's request to join."""
    me = settings.node(node_id)
    return {
        "id": node_id,
        "host": me.host,
        "port": me.port,
        "http_port": me.http_port,
        "zone": me.zone,
        "replica_id": identity.replica_id,
        "partitions": settings.partitions,
        "replication_factor": settings.replication_factor,
    }


def _console(settings: Settings, bootstrap: Bootstrap, address_book: AddressBook) -> ConsoleSite | None:
    """The web console, unless it is switched off."""

    def members() -> list[tuple[str, int]]:
        return [(at.host, at.http_port) for at in map(address_book.locate, bootstrap.map.members)]

    return ConsoleSite(members, schemes_of(settings.tls)) if settings.http.console else None


def _http_app(
    settings: Settings,
    node_id: str,
    storage: Storage,
    participation: Participation,
    metrics: LockFreeMetrics,
    instruments: Instruments,
    users: UsersWatcher | None,
    audit: Audit,
    admission: Admission,
    check_old_node: OldNodeCheck,
    console: ConsoleSite | None,
    peers: PeerRequests,
) -> web.Application:
    limits = settings.limits
    checkpoints = Checkpoints(
        storage,
        node_id,
        settings.node(node_id).data_dir,
        lambda: participation.now.save_commits(),
        limits.checkpoints_max,
        lambda: participation.member,
    )
    # The host names under which a browser may reach this node.
    hosts = Hosts(
        [
            *(node.host for node in settings.nodes),
            socket.gethostname(),
            http_listen_address(settings, settings.node(node_id))[0],
            *settings.http.allowed_hosts,
        ],
        only_for_browsers=settings.http.programs_use_any_host,
    )
    secrets = (settings.secret, settings.previous_secret)
    client_secrets = (settings.client_secret, settings.previous_client_secret)
    app = make_app(
        participation,
        limits=limits,
        metrics_render=lambda: render(
            metrics, participation.view.samples(), participation.view.storage_properties()
        ),
        readiness=participation.waits_for,
        answered=instruments.http_answered,
        checkpoints=checkpoints,
        scavenging=Scavenging(node_id, lambda: participation.member, checkpoints),
        backups=Backups(storage, lambda: participation.member, wall_us),
        secrets=secrets,
        controller=lambda: participation.member.controller if participation.member is not None else None,
        partitions=settings.partitions,
        hosts=hosts,
        proxies=Proxies(settings.http.trusted_proxies),
        callers=None
        if users is None
        else Callers(
            users,
            client_secrets,
            secrets,
            audit,
            admission.accounts,
            allows_anonymous=settings.auth.is_optional,
        ),
        audit=audit,
        admission=admission,
        founding_id=participation.view.founding_id,
        insecure=participation.view.insecure_callers if transition_of(settings) else None,
        counts_plain=settings.tls.is_optional,
        retention=lambda: participation.member.retention if participation.member is not None else None,
        peers=peers,
        check_old_node=check_old_node,
        activity=lambda: participation.member.activity if participation.member is not None else None,
        console=console,
    )
    app[COMPACT_RETRIES] = settings.http.compact_retries
    app[MSGPACK_VALUES] = settings.http.msgpack_data == "values"
    return app


def _acceptor(
    settings: Settings,
    identity: Identity,
    bootstrap: Bootstrap,
    address_book: AddressBook,
    memory: IncarnationCheck,
    origins: Origins,
    formats: MemberFormats,
    users: KnownUsers,
) -> AcceptorConfig:
    limits = settings.limits
    return AcceptorConfig(
        settings.secret,
        settings.client_secret,
        identity,
        address_book,
        settings.partitions,
        WireLimits(
            limits.frame_bytes_max,
            limits.event_bytes_max,
            limits.append_bytes_max,
            limits.append_events_max,
        ),
        memory,
        settings.previous_secret,
        settings.previous_client_secret,
        users,
        bootstrap.founders,
        origins=origins,
        deprecated_client_keys=settings.deprecated_client_keys,
        compiled=loading.is_used(),
        formats=formats,
        log_format=FORMAT_WITH_DELETIONS,
    )


def _build_links(
    settings: Settings,
    identity: Identity,
    addresses: Addresses,
    address_book: AddressBook,
    memory: IncarnationCheck,
    origins: Origins,
    formats: MemberFormats,
    peer_events: PeerEvents,
    certificates: NodeCertificates | None,
) -> PeerLinks:
    me = settings.node(identity.node_id)
    return PeerLinks(
        addresses,
        DiallerConfig(
            settings.secret,
            identity,
            PEER,
            memory=memory,
            origins=origins,
            previous_secret=settings.previous_secret,
            listens_at=(me.host, me.port, me.http_port),
            formats=formats,
        ),
        peer_events,
        alternatives=address_book.alternatives,
        jitter=random.random,
        # Short enough for several connection attempts within one suspicion timeout.
        connect_timeout_s=min(max(0.25, 0.6 * settings.suspicion_timeout_ms / 1000), 2.0),
        outgoing_bytes_max=_outgoing_bytes_max(settings.limits),
        certificates=certificates,
    )


def _outgoing_bytes_max(limits: Limits) -> int:
    """The limit on a connection's send buffer. It must hold the largest frame and those after it, or a
    healthy reader would look stalled."""
    return max(OUTGOING_BYTES_MAX, 4 * limits.frame_bytes_max)


def open_node_storage(settings: Settings, node_id: str) -> Storage:
    """Open the node's storage. Raises `StorageFault` or `DiskFull` with advice for the operator."""
    return open_storage(
        backend=settings.storage.backend,
        data_dir=settings.node(node_id).data_dir,
        cluster_id=settings.cluster_id,
        node_id=node_id,
        partitions=settings.partitions,
        durability=settings.durability,
        disk_free_bytes_min=settings.limits.disk_free_bytes_min,
        write_buffer_bytes=settings.storage.write_buffer_bytes,
        block_cache_bytes=settings.storage.block_cache_bytes,
        background_jobs=settings.storage.background_jobs,
        dsn=settings.storage.dsn,
    )
