"""`allsource unsafe-recover`: continues partitions from one node after a permanent loss of quorum.

No surviving node can know whether the lost majority committed more, so the operator must decide
(replication rule 30). The command shows how far each local replica reaches, and changes nothing until the
operator names partitions. The local replica then becomes the only member of its Raft group
(`model.recovery.forced`): its entries are committed, and everything else is lost. The partition's log
records the recovery permanently, and the node logs it at its next start.

A partition with no replica left can be restarted empty, if the operator names it and has declared all its
nodes lost.

The cluster map, which lists the members, is stored in a partition too. Replacing a lost node normally needs
that partition's quorum. So the operator names the lost nodes when recovering it, and they may then rejoin
with empty directories (`membership.recovery`). A node whose replica is only corrupt is not lost: it fetches
the partition again from the recovered node (`reconcile.controller`).
"""

import asyncio
import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import click

from allsource.cli.config_file import config_argument
from allsource.cli.options import (
    NOTHING_CHANGED,
    confirm,
    dry_run_option,
    json_option,
    yes_option,
)
from allsource.cli.output import echo_json, echo_table, note, require_terminal, say, to_type
from allsource.cli.preflight import reject_misplaced_data, require_platform
from allsource.cli.recovery.survivors import able_to_serve, find_survivors
from allsource.cli.targets import name_store
from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.consensus.validation import MISSED_TERMS_MAX, SURPLUS
from allsource.cluster.membership.changes import by_id, is_awaited
from allsource.cluster.membership.cluster_map import CONTROL_STREAM, MAP_TYPE, ClusterMap
from allsource.cluster.membership.recovery import recovered, without_replica
from allsource.cluster.membership.replica_names import generation_of, node_of, replica_name
from allsource.config.load import load_settings
from allsource.config.schema import Settings
from allsource.node.bootstrap.join_state import Bootstrap, founding_map_for
from allsource.node.reconcile.local_replicas import LocalReplicas, recorded_damage
from allsource.storage.files.format import now_rfc3339, read_format
from allsource.storage.interface import Storage
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import NewEvent
from allsource.storage.model.history import CONTINUED, history_id
from allsource.storage.model.identity import FOUNDING_ID
from allsource.storage.model.log import INCOMPLETE, PartitionState
from allsource.storage.model.printable import pluralize
from allsource.storage.model.recovery.copies import SUSPENDING_HISTORY
from allsource.storage.model.recovery.forced import FORCED, forced, own_events
from allsource.storage.model.times import rfc3339

_LOST = "lost/"
"""Prefix of a `Storage.put_meta` key, followed by a node id. The value is the id of that node's lost data
directory."""
_MAPS_PER_ENTRY = 50

_WARNING = """\
Events that only the lost nodes stored are gone: in each partition, everything acknowledged after this
node's newest entry. Entries on this node that were never acknowledged may become committed.
Stop all remaining nodes and compare their tables. Recover each partition on the node with the highest
`term`, then the highest `index`. Never recover a partition on more than one node.
"""


@click.command("unsafe-recover")
@config_argument
@click.option("--id", "node_id", required=True, help="The node to recover from; it must be stopped.")
@click.option(
    "--partitions",
    "given",
    metavar="N,N",
    help="Partitions to recover, or `all` that this node stores. One with no replica left restarts empty.",
)
@click.option(
    "--lost",
    metavar="ID,ID",
    help="Nodes whose data is permanently lost, or `none`. Required to recover the cluster map's"
    " partition.",
)
@dry_run_option("this node's replicas and what --partitions would recover")
@yes_option
@json_option("Print this node's replicas as JSON; change nothing.")
def unsafe_recover(
    file: Path, node_id: str, given: str | None, lost: str | None, dry_run: bool, yes: bool, as_json: bool
) -> int:
    """Recover partitions that have lost their quorum.

    Use this when a majority of a partition's replicas is permanently lost. The partition continues from one
    node's data, so acknowledged events may be lost. The command shows how far this node's replicas reach
    and asks before it changes anything. It refuses a partition whose majority is still running.

    If you can bring back the other nodes or their disks, do that instead. If you have checkpoints of them,
    consider `allsource restore`.
    """
    settings = load_settings(file)
    name_store(settings)
    require_platform(settings.storage.traits)
    storage = _open(settings, file, node_id)
    try:
        # In a store that was just migrated, this also records the replicas that `LocalReplicas` reads.
        cluster_map = _newest_map(storage, settings, node_id)
        # By partition, the replica's number, which tells a node's successive replicas apart. The extra
        # partition is the *control* partition, which stores the cluster map.
        replica_numbers = LocalReplicas(storage, settings.partitions + 1).kept
        replicas = [
            _load_replica(storage, partition, replica_name(node_id, number))
            for partition, number in replica_numbers.items()
        ]
        if as_json:
            partitions = [each.as_json() for each in replicas]
            echo_json({"node": node_id, "map_version": cluster_map.version, "partitions": partitions})
            return 0
        _show(node_id, replicas, cluster_map)
        lost_nodes = [] if lost is None else _parse_lost(settings, cluster_map, node_id, lost)
        empty = _empty_replacements(
            cluster_map, node_id, replica_numbers, [*lost_nodes, *_declared_lost(storage, cluster_map)]
        )
        chosen = (
            [] if dry_run and given is None else _choose_partitions(cluster_map, replicas, empty, given)
        )
        _refuse_beside_a_quorum(settings, storage, cluster_map, node_id, chosen)
        names = _numbers(_partitions_of(chosen), cluster_map)
        if dry_run:
            say(f"partition {names} would be recovered; {NOTHING_CHANGED}" if chosen else NOTHING_CHANGED)
        if dry_run or not chosen:
            return 0
        if not yes:
            confirm(f"Recover partition {names} and discard the events that only other nodes stored?")
        recovers_map = any(each.state.partition == cluster_map.control for each in chosen)
        if recovers_map and lost is None:
            lost_nodes = _parse_lost(settings, cluster_map, node_id, _ask_for_lost())
        storage.put_meta(
            {
                _LOST + each.id: each.replica_id.encode()
                for each in cluster_map.members
                if each.id in lost_nodes
            }
        )
        term = max((each.state.hard.term for each in replicas), default=0)
        for each in chosen:
            _recover(storage, node_id, each, term)
        if recovers_map:
            _append_map(storage, recovered(cluster_map, lost_nodes, entropy=int.from_bytes(os.urandom(8))))
        lost_nodes = sorted({*lost_nodes, *_declared_lost(storage, cluster_map)}, key=by_id)
    finally:
        storage.close()
    say(f"recovered {pluralize(len(chosen), 'partition')} with {node_id} as the only replica")
    unrecovered = [each for each in replicas if each not in chosen]
    for line in _still_unavailable(
        file, node_id, cluster_map, lost_nodes, unrecovered, [*replica_numbers, *_partitions_of(chosen)]
    ):
        say(line)
    say(f"start it: {to_type('node', file, '--id', node_id)}")
    if cluster_map.paused:
        say(f"the cluster is paused; to copy replicas: {to_type('cluster', 'resume', '--config', file)}")
    # An earlier recovery of the map may already have allowed these nodes to rejoin empty.
    awaited = {member.id for member in cluster_map.members if is_awaited(member)}
    for line in _next_steps(
        file, node_id, chosen, lost_nodes, may_return=recovers_map or awaited.issuperset(lost_nodes)
    ):
        say(line)
    return 0


class _LocalReplica(NamedTuple):
    """The node's replica of a partition."""

    state: PartitionState
    name: str
    damage: str
    """A description of its corruption; empty if it is intact."""
    is_new: bool = False
    """The node has no replica of the partition yet; this would be an empty one."""
    has_surplus: bool = False
    """It has events that a recovery on another node has discarded."""

    @property
    def voters(self) -> Sequence[str]:
        """The voters of its Raft group, according to its log."""
        configurations = self.state.configurations
        return configurations[-1].configuration.voters if configurations else ()

    def has_quorum_without(self, lost_nodes: Collection[str]) -> bool:
        """Whether its voters still have a majority without the `lost_nodes`; True if it knows no voters."""
        if not self.voters:
            return True
        configuration = self.state.configurations[-1].configuration
        return has_majority(
            configuration, [voter for voter in configuration.members() if node_of(voter) not in lost_nodes]
        )

    def as_row(self, cluster_map: ClusterMap) -> list[str]:
        state = self.state
        if self.damage:
            newest_entry = "damaged"
        else:
            newest_entry = rfc3339(state.last_timestamp_us) if self.voters else "empty"
        unconfirmed = state.last_index - state.hard.commit
        numbers = map(str, (state.last_term, state.last_index, unconfirmed))
        return [_numbers([state.partition], cluster_map), " ".join(self.voters), *numbers, newest_entry]

    def as_json(self) -> dict[str, Any]:
        state = self.state
        return {
            "partition": state.partition,
            "voters": list(self.voters),
            "last_term": state.last_term,
            "last_index": state.last_index,
            "commit_index": state.hard.commit,
            "events": state.next_position - 1,
            "newest_entry": rfc3339(state.last_timestamp_us),
            "damaged": self.damage or None,
        }


def _open(settings: Settings, file: Path, node_id: str) -> Storage:
    try:
        path = settings.node(node_id).data_dir
    except LookupError as error:
        raise click.UsageError(str(error)) from None
    if not settings.storage.traits.survives_restart:
        raise click.UsageError(
            "in-memory storage keeps no data after a node stops; there is nothing to recover"
        )
    if settings.storage.traits.in_data_dir and read_format(path) is None:
        reject_misplaced_data(settings, file, [node_id])
        raise click.UsageError(f"{path} holds no data; there is nothing to recover")
    from allsource.node.assembly import open_node_storage  # cannot be imported on Windows

    return open_node_storage(settings, node_id)


def _load_replica(storage: Storage, partition: int, replica: str) -> _LocalReplica:
    """Load a replica's state. A `SURPLUS` replica counts as intact: its only fault is that it has events
    which a recovery on another node has discarded."""
    try:
        damage = recorded_damage(storage, partition)
        if damage == INCOMPLETE:  # it has never voted or acknowledged anything
            return _LocalReplica(PartitionState(partition), replica, damage="")
        if damage.startswith(SURPLUS):
            return _LocalReplica(storage.load(partition), replica, damage="", has_surplus=True)
        return _LocalReplica(storage.load(partition), replica, damage)
    except Corrupt as fault:
        return _LocalReplica(PartitionState(partition), replica, fault.message)


def _empty_replacements(
    cluster_map: ClusterMap, node_id: str, local_partitions: Collection[int], lost_nodes: Collection[str]
) -> list[_LocalReplica]:
    """A new, empty replica for each partition that has none left, if the `lost_nodes` never return."""
    # No map assigns `spare_number`, so the name differs from those of all assigned replicas.
    replica = replica_name(node_id, cluster_map.spare_number)
    # The map decides what the other nodes have, and `local_partitions` what this node has.
    orphaned = without_replica(cluster_map, [*lost_nodes, node_id]) if lost_nodes else []
    return [
        _LocalReplica(PartitionState(p), replica, damage="", is_new=True)
        for p in orphaned
        if p not in local_partitions
    ]


def _partitions_of(replicas: Iterable[_LocalReplica]) -> list[int]:
    return [replica.state.partition for replica in replicas]


def _numbers(partitions: Iterable[int], cluster_map: ClusterMap) -> str:
    """Partitions by number, which `--partitions` needs, with a name for the one that users do not know."""
    return _listed(
        f"{each} (the cluster map)" if each == cluster_map.control else each for each in partitions
    )


def _listed(items: Iterable[object], between: str = ", ") -> str:
    return between.join(map(str, items))


def _show(node_id: str, replicas: Sequence[_LocalReplica], cluster_map: ClusterMap) -> None:
    note(_WARNING)
    rows = [replica.as_row(cluster_map) for replica in replicas]
    columns = ("partition", "voters", "term", "index", "unconfirmed", "may be lost: all after")
    echo_table(
        f"replicas on {node_id}, with version {cluster_map.version} of the cluster map", columns, rows
    )


def _choose_partitions(
    cluster_map: ClusterMap,
    replicas: Sequence[_LocalReplica],
    empty: Sequence[_LocalReplica],
    given: str | None,
) -> list[_LocalReplica]:
    """The partitions to recover; raises `UsageError` or `Abort`. `all` includes none of `empty`."""
    if given is None:
        require_terminal("name the partitions to recover with --partitions")
        if empty:
            numbers = _numbers(_partitions_of(empty), cluster_map)
            note(f"No replica of partition {numbers} is left. Name one to restart it empty.")
        given = click.prompt(
            "Partitions to recover from this node's data (numbers, or `all`; leave empty to cancel)",
            default="",
            show_default=False,
            err=True,
        )
    by_number = {replica.state.partition: replica for replica in (*replicas, *empty)}
    words = given.replace(",", " ").split()
    if words == ["all"]:
        words = list(map(str, _partitions_of(replicas)))
    if unknown := [word for word in words if not word.isdecimal() or int(word) not in by_number]:
        raise click.UsageError(
            f"this node has no replica of partition {unknown[0]!r}; nothing was changed. To restart a"
            " partition empty, name all its nodes with --lost"
        )
    chosen = [by_number[number] for number in dict.fromkeys(map(int, words))]
    if damaged := _numbers(_partitions_of(each for each in chosen if each.damage), cluster_map):
        raise click.UsageError(
            f"partition {damaged} is corrupt on this node; nothing was changed. Recover it on"
            " another node, or restore a checkpoint"
        )
    if blank := _partitions_of(replica for replica in chosen if not replica.state.last_index):
        note(f"Partition {_numbers(blank, cluster_map)} restarts EMPTY: all its events and marks are lost.")
    return chosen


def _refuse_beside_a_quorum(
    settings: Settings,
    storage: Storage,
    cluster_map: ClusterMap,
    node_id: str,
    chosen: Sequence[_LocalReplica],
) -> None:
    """Raise `ClickException` if running members can serve a chosen partition. A `SURPLUS` replica may
    overrule them, because they continue from a recovery that has discarded its events."""
    states = [each.state for each in chosen if not each.has_surplus]
    if not states:
        return
    founding_id = (storage.get_meta(FOUNDING_ID) or b"").decode()
    survivors = asyncio.run(find_survivors(settings, cluster_map, node_id, founding_id))
    able = {
        state.partition: nodes for state in states if (nodes := able_to_serve(state, node_id, survivors))
    }
    if able:
        running = sorted({node for nodes in able.values() for node in nodes}, key=by_id)
        raise click.ClickException(
            f"partition {_numbers(able, cluster_map)} has not lost its majority: it is still on"
            f" {_listed(running)}, and a recovery could discard acknowledged events; nothing was changed."
            f" Start {node_id} again, or leave out these partitions. To recover them anyway, stop those"
            " nodes first"
        )


def _ask_for_lost() -> str:
    require_terminal("name the permanently lost nodes with --lost")
    given: str = click.prompt(
        "Nodes whose data is permanently lost; only these may rejoin with empty directories (ids, or"
        " `none` if only their replicas of this partition are corrupt)",
        err=True,
    )
    return given


def _parse_lost(settings: Settings, cluster_map: ClusterMap, node_id: str, given: str) -> list[str]:
    """Parse the names of the permanently lost nodes. Raises `UsageError`."""
    names = list(dict.fromkeys(given.replace(",", " ").split()))
    if names == ["none"]:
        return []
    known = dict.fromkeys(
        [*(node.id for node in settings.nodes), *(member.id for member in cluster_map.members)]
    )
    others = [node for node in known if node != node_id]
    unknown = sorted(set(names) - set(others))
    if unknown or not names:
        what = f"{unknown[0]!r} is not one of" if unknown else "name at least one of"
        raise click.UsageError(f"{what} the other nodes ({', '.join(others)}); nothing was changed")
    return names


def _declared_lost(storage: Storage, cluster_map: ClusterMap) -> list[str]:
    """The members that a recovery on this node has declared lost, and that have not returned since."""
    declared = ((member, storage.get_meta(_LOST + member.id)) for member in cluster_map.members)
    # `replica_id` identifies a data directory. Until the member returns with a new one, the map has the id
    # of the lost directory, or "" while it waits for the node to join.
    return [
        member.id
        for member, lost_directory in declared
        if lost_directory is not None and member.replica_id in ("", lost_directory.decode())
    ]


def _recover(storage: Storage, node_id: str, replica: _LocalReplica, highest_term: int) -> None:
    """Durably make this replica the only member of its group. An empty replica knows no term of its
    partition, so it uses the `highest_term` of the other partitions: an earlier recovery may have raised
    the terms of all partitions."""
    state = replica.state
    if state.last_index:
        term = state.hard.term
        what = (
            f"went on alone from term {state.last_term}, index {state.last_index}; the voters were"
            f" {' '.join(replica.voters)}"
        )
    else:
        term, what = highest_term, "restarted the partition empty"
    why = f"unsafe-recover at {now_rfc3339()}: {node_id} {what}"
    if replica.is_new or recorded_damage(storage, state.partition) == INCOMPLETE:
        # Record that the node now has this empty replica, with the number in its name.
        LocalReplicas(storage, state.partition + 1).begin({state.partition: generation_of(replica.name)})
    history = history_id(os.urandom(8))
    # Skip every term that the lost nodes may have reached, so that none of their entries has the new term.
    term += MISSED_TERMS_MAX
    # `CONTINUED` says that new events may reuse the positions of lost ones.
    storage.write([forced(state, [replica.name], why, term=term, history=history, cause=CONTINUED)])
    # The node logs the recovery at its next start, and then suspends retention and timers.
    suspending = {SUSPENDING_HISTORY: b"%d" % history} if state.partition < storage.partition_count else {}
    storage.put_meta({f"{FORCED}{state.partition}": why.encode(), **suspending})


def _still_unavailable(
    file: Path,
    node_id: str,
    cluster_map: ClusterMap,
    lost_nodes: Sequence[str],
    unrecovered: Sequence[_LocalReplica],
    local_partitions: Collection[int],
) -> Iterator[str]:
    """Describe the partitions that still cannot accept appends without the `lost_nodes`."""
    if stuck := _partitions_of(each for each in unrecovered if not each.has_quorum_without(lost_nodes)):
        numbers = _numbers(stuck, cluster_map)
        yield f"partition {numbers} still has no quorum: recover each once, on one node"
    if empty := _partitions_of(_empty_replacements(cluster_map, node_id, local_partitions, lost_nodes)):
        # The advice names the same node wherever it is printed, so that no partition is restarted twice.
        first = next((each.id for each in cluster_map.members if each.id not in lost_nodes), node_id)
        selection = ("--partitions", _listed(empty, ","), "--lost", _listed(lost_nodes, ","))
        yield (
            f"no replica of partition {_numbers(empty, cluster_map)} is left, unless another remaining node"
            " lists one. To discard all its events and restart it empty, run once:"
            f" {to_type('unsafe-recover', file, '--id', first, *selection)}"
        )


def _next_steps(
    file: Path,
    node_id: str,
    chosen: Sequence[_LocalReplica],
    lost_nodes: Sequence[str],
    *,
    may_return: bool,
) -> Iterator[str]:
    """How the recovered partitions get their other replicas back. `may_return`: the cluster map accepts
    empty data directories for the `lost_nodes`."""
    if may_return and lost_nodes:
        yield f"{_listed(lost_nodes)} can rejoin with empty data directories and will fetch all data"
        return
    voted = {node_of(voter) for replica in chosen for voter in replica.voters}
    others = lost_nodes or sorted(voted - {node_id}, key=by_id)
    yield (
        "other nodes replace corrupt replicas automatically. For each node whose data is lost, run one of:"
    )
    for other in others or ["ID"]:
        yield f"  {to_type('cluster', 'replace', other, '--config', file)}"
        yield f"  {to_type('cluster', 'remove', other, '--dead', '--config', file)}"


def _newest_map(storage: Storage, settings: Settings, node_id: str) -> ClusterMap:
    """The newest map that the node knows, which may be newer than the one in its log."""
    identity = storage.identity
    founding = founding_map_for(settings, storage)
    known = Bootstrap(storage, node_id, identity.replica_id, founding, incarnation=identity.incarnation).map
    try:
        logged = _map_in(storage, settings.partitions)
    except Corrupt:  # the other partitions can still be recovered
        return known
    return logged if logged is not None and logged.version > known.version else known


def _append_map(storage: Storage, cluster_map: ClusterMap) -> None:
    """Append the map to the recovered control partition. A map's version is its version in the stream,
    which has no gaps, so every missing version up to this one gets the same content."""
    head = storage.head(cluster_map.control, CONTROL_STREAM)
    versions = range(head.version + 1 if head else 1, cluster_map.version + 1)
    for start in range(0, len(versions), _MAPS_PER_ENTRY):
        batch = versions[start : start + _MAPS_PER_ENTRY]
        events = [NewEvent(MAP_TYPE, replace(cluster_map, version=version).encode()) for version in batch]
        storage.write([own_events(storage.load(cluster_map.control), CONTROL_STREAM, batch[0], events)])
    storage.sync()


def _map_in(storage: Storage, control: int) -> ClusterMap | None:
    """The newest map in the log, None if it has none."""
    head = storage.head(control, CONTROL_STREAM)
    if head is None:
        return None
    (entry,) = storage.entries_at(control, [head.index])
    parts = [located for located in entry.located_parts() if located.part.stream == CONTROL_STREAM]
    _id, _type, data, *_ = unpack_chunks(entry.chunks(parts[-1]))[-1]
    return ClusterMap.decode(data)
