"""`allsource unsafe-recover`: a majority is lost for good, and one node goes on alone (RULES.md rule 30).

Nothing that is left can tell whether the lost majority had committed more. So this is a decision of people:
the command shows, for each partition that the node keeps, how far its copy reaches and since when there is
nothing, and does nothing before it is told which partitions. Then the node's copy becomes the whole group
(`model.forced`): what it holds is committed, what it does not hold is gone. The partition's log says for
ever that this was done, and the node's own log says it at the next start.

A partition of which no copy is left can be restarted empty, if the operator names it and has declared all
its nodes lost.

The cluster map counts the lost nodes among those who must agree, and would let nobody replace them. So the
operator who recovers the map's own partition names them, and they may return with empty directories
(`membership.recovery`). If only their copy of a partition is damaged, none is lost: they fetch it again
from the recovered node (`keeping.controller`).
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import click

from allsource.cli.legacy_data_dir import refuse_to_begin_empty
from allsource.cli.output import echo_json, echo_table, note, require_person, say, to_type
from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.consensus.validation import MISSED_TERMS_MAX, SURPLUS
from allsource.cluster.membership.changes import by_id, is_awaited
from allsource.cluster.membership.cluster_map import CONTROL_STREAM, MAP_TYPE, ClusterMap
from allsource.cluster.membership.recovery import recovered, without_copy
from allsource.cluster.membership.replica_names import copy_of, node_of, replica_name
from allsource.config.load import load_settings
from allsource.config.schema import Settings
from allsource.node.assembly import open_node_storage
from allsource.node.bootstrap.join_state import Bootstrap
from allsource.node.bootstrap.migrated import founding_map_for
from allsource.node.reconcile.local_replicas import LocalReplicas
from allsource.node.replica.quarantine import remembered
from allsource.storage.files.format import now_rfc3339, read_format
from allsource.storage.interface import Storage
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import NewEvent
from allsource.storage.model.forced import FORCED, forced, own_events
from allsource.storage.model.history import history_id
from allsource.storage.model.log import PartitionState
from allsource.storage.model.times import rfc3339

_LOST = "lost/"
"""Before a node's id, a key of `Storage.put_meta`: the id of its data directory that was declared lost."""
_MAPS_PER_ENTRY = 50

_WARNING = """\
The events that only the lost nodes had are gone: of each partition, whatever was acknowledged after its
newest entry here. What is here and was never acknowledged may become part of the log.
Stop every node that is left, and compare: go on with a partition at the node whose `term` is highest, and
of those at the one whose `index` is; at one node only, ever.
"""


@click.command("unsafe-recover")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--id", "node_id", required=True, help="The node that goes on alone; it must not be running.")
@click.option(
    "--partitions",
    "given",
    metavar="N,N",
    help="These, without asking; or `all` that this node keeps. One without any copy restarts empty.",
)
@click.option(
    "--lost",
    metavar="ID,ID",
    help="The nodes whose data is gone for good, or `none`. Required with the cluster map's partition.",
)
@click.option("--yes", is_flag=True, help="Do not ask whether they are the right ones.")
@click.option(
    "--json", "as_json", is_flag=True, help="What the node has, as JSON, and nothing else is done."
)
def unsafe_recover(
    file: Path, node_id: str, given: str | None, lost: str | None, yes: bool, as_json: bool
) -> int:
    """Go on with what one node has, where a majority of a partition's nodes is lost for good. Events may be
    lost: the command shows how far this node's copies reach, and asks.

    If the other nodes can be had back, or their disks, do that instead. If you have checkpoints of them,
    look at `allsource restore`.
    """
    settings = load_settings(file)
    storage = _open(settings, file, node_id)
    try:
        # First: in a store that was just migrated, this also records which copies the node keeps.
        newest = _newest_map(storage, settings, node_id)
        copies = LocalReplicas(storage, settings.partitions + 1).kept
        kept = [
            _kept(storage, partition, replica_name(node_id, copy)) for partition, copy in copies.items()
        ]
        if as_json:
            partitions = [one.as_json() for one in kept]
            echo_json({"node": node_id, "map_version": newest.version, "partitions": partitions})
            return 0
        _show(node_id, kept, newest)
        gone = [] if lost is None else _lost(settings, newest, node_id, lost)
        empty = _empty(newest, node_id, copies, [*gone, *_declared_lost(storage, newest)])
        chosen = _chosen(kept, empty, given, sure=yes)
        if not chosen:
            return 0
        with_map = any(one.state.partition == newest.control for one in chosen)
        if with_map and lost is None:
            gone = _lost(settings, newest, node_id, _ask_for_lost())
        storage.put_meta(
            {_LOST + one.id: one.replica_id.encode() for one in newest.members if one.id in gone}
        )
        term = max((one.state.hard.term for one in kept), default=0)
        for one in chosen:
            _recover(storage, node_id, one, term)
        if with_map:
            _append_map(storage, recovered(newest, gone, int.from_bytes(os.urandom(8))))
        gone = sorted({*gone, *_declared_lost(storage, newest)}, key=by_id)
    finally:
        storage.close()
    say(f"{len(chosen)} partitions are {node_id}'s alone now")
    left = [one for one in kept if one not in chosen]
    for line in _undecided(file, node_id, newest, gone, left, [*copies, *_numbers(chosen)]):
        say(line)
    say(f"start it: {to_type('node', file, '--id', node_id)}")
    awaited = {one.id for one in newest.members if is_awaited(one)}  # as after an earlier run with the map
    for line in _afterwards(file, node_id, chosen, gone, may_return=with_map or awaited.issuperset(gone)):
        say(line)
    return 0


class _Kept(NamedTuple):
    """What the node has of a partition."""

    state: PartitionState
    replica: str
    """What this copy is called."""
    damage: str
    """What is damaged of it."""
    is_new: bool = False
    """The node does not keep the partition yet: this would be an empty copy."""

    @property
    def voters(self) -> Sequence[str]:
        """Who votes in its group, as its log says."""
        found = self.state.configurations
        return found[-1].configuration.voters if found else ()

    def has_quorum_without(self, gone: Collection[str]) -> bool:
        """Whether a majority of its voters is on other nodes than these; True if it knows no voters."""
        if not self.voters:
            return True
        configuration = self.state.configurations[-1].configuration
        return has_majority(
            configuration, [one for one in configuration.members() if node_of(one) not in gone]
        )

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
        raise click.UsageError("storage in memory has forgotten everything; there is nothing to go on with")
    if settings.storage.traits.in_data_dir and read_format(path) is None:
        refuse_to_begin_empty(settings, file, [node_id])
        raise click.UsageError(f"{path} holds no data: there is nothing to go on with")
    return open_node_storage(settings, node_id)


def _kept(storage: Storage, partition: int, replica: str) -> _Kept:
    try:
        damage = remembered(storage, partition)
        return _Kept(storage.load(partition), replica, "" if damage.startswith(SURPLUS) else damage)
    except Corrupt as fault:
        return _Kept(PartitionState(partition), replica, fault.message)


def _empty(newest: ClusterMap, node_id: str, kept: Collection[int], gone: Collection[str]) -> list[_Kept]:
    """An empty copy of each partition that neither this node nor, by the map, any remaining one keeps."""
    replica = replica_name(node_id, newest.spare_number)
    lost = without_copy(newest, [*gone, node_id]) if gone else []
    return [_Kept(PartitionState(p), replica, "", is_new=True) for p in lost if p not in kept]


def _numbers(some: Iterable[_Kept]) -> list[int]:
    return [one.state.partition for one in some]


def _listed(items: Iterable[object], between: str = ", ") -> str:
    return between.join(map(str, items))


def _show(node_id: str, kept: Sequence[_Kept], newest: ClusterMap) -> None:
    note(_WARNING)
    control = newest.control
    rows = [
        [
            f"{one.state.partition}{' (the cluster map)' if one.state.partition == control else ''}",
            " ".join(one.voters),
            f"{one.state.last_term}",
            f"{one.state.last_index}",
            f"{one.state.last_index - one.state.hard.commit}",
            "damaged" if one.damage else rfc3339(one.state.last_timestamp_us) if one.voters else "empty",
        ]
        for one in kept
    ]
    columns = ("partition", "voters", "term", "index", "unconfirmed", "may be lost: all after")
    echo_table(f"what {node_id} has, with version {newest.version} of the cluster map", columns, rows)


def _chosen(kept: Sequence[_Kept], empty: Sequence[_Kept], given: str | None, *, sure: bool) -> list[_Kept]:
    """The partitions to recover; raises `UsageError` or `Abort`. `all` includes none of `empty`."""
    if given is None:
        require_person("--partitions names those that shall go on")
        if empty:
            note(f"No copy is left of partition {_listed(_numbers(empty))}. Name one to restart it empty.")
        given = click.prompt(
            "Partitions to recover from this node's data (numbers, or `all`; leave empty to cancel)",
            default="",
            show_default=False,
            err=True,
        )
    by_number = {one.state.partition: one for one in (*kept, *empty)}
    words = given.replace(",", " ").split()
    numbers = (
        _numbers(kept) if words == ["all"] else [int(word) if word.isdecimal() else -1 for word in words]
    )
    if unknown := [word for word, number in zip(words, numbers, strict=False) if number not in by_number]:
        raise click.UsageError(
            f"this node keeps no partition {unknown[0]!r}; nothing was changed. To restart a partition"
            " empty, name all its nodes with --lost"
        )
    chosen = [by_number[number] for number in dict.fromkeys(numbers)]
    if damaged := [str(one.state.partition) for one in chosen if one.damage]:
        raise click.UsageError(
            f"damaged here: partition {', '.join(damaged)}. Go on with another node's copy, or restore a"
            " checkpoint; nothing was changed"
        )
    if blank := _numbers(one for one in chosen if not one.state.last_index):
        note(f"Partition {_listed(blank)} restarts EMPTY: all its events and marks are given up.")
    if chosen and not sure:
        require_person("--yes does it")
        names = _listed(_numbers(chosen))
        click.confirm(f"Give up what only others had of partition {names}?", abort=True, err=True)
    return chosen


def _ask_for_lost() -> str:
    require_person("--lost names the nodes that are lost for good")
    given: str = click.prompt(
        "Which nodes are lost for good, with their data? Only they may come back, with empty"
        " directories; `none`, if only their copies of this partition are damaged",
        err=True,
    )
    return given


def _lost(settings: Settings, newest: ClusterMap, node_id: str, given: str) -> list[str]:
    """The nodes that are lost for good; raises `UsageError`."""
    names = list(dict.fromkeys(given.replace(",", " ").split()))
    if names == ["none"]:
        return []
    known = dict.fromkeys([*(node.id for node in settings.nodes), *(one.id for one in newest.members)])
    others = [node for node in known if node != node_id]
    if not names or (unknown := sorted(set(names) - set(others))):
        what = f"{unknown[0]!r} is none of" if names else "name some of"
        raise click.UsageError(f"{what} the other nodes, {', '.join(others)}; nothing was changed")
    return names


def _declared_lost(storage: Storage, newest: ClusterMap) -> list[str]:
    """The members that a recovery on this node has declared lost, and that have not returned since."""
    declared = ((one, storage.get_meta(_LOST + one.id)) for one in newest.members)
    return [one.id for one, lost in declared if lost is not None and one.replica_id in ("", lost.decode())]


def _recover(storage: Storage, node_id: str, one: _Kept, highest_term: int) -> None:
    """Make this copy the whole group, durably. An empty copy knows no term of its partition, and takes the
    `highest_term` of the others: an earlier recovery may have raised them all."""
    state = one.state
    if state.last_index:
        term = state.hard.term
        what = (
            f"went on alone from term {state.last_term}, index {state.last_index}; the voters were"
            f" {' '.join(one.voters)}"
        )
    else:
        term, what = highest_term, "restarted the partition empty"
    why = f"unsafe-recover at {now_rfc3339()}: {node_id} {what}"
    if one.is_new:
        LocalReplicas(storage, state.partition + 1).begin({state.partition: copy_of(one.replica)})
    history = history_id(os.urandom(8))
    storage.write([forced(state, [one.replica], why, term=term + MISSED_TERMS_MAX, history=history)])
    storage.put_meta({f"{FORCED}{state.partition}": why.encode()})


def _undecided(
    file: Path,
    node_id: str,
    newest: ClusterMap,
    gone: Sequence[str],
    left: Sequence[_Kept],
    kept: Collection[int],
) -> Iterator[str]:
    """The partitions that cannot take appends yet, if the nodes `gone` are lost. `left`: the copies here
    that were not recovered. `kept`: all partitions that are here now."""
    if stuck := _numbers(one for one in left if not one.has_quorum_without(gone)):
        yield f"no majority is left of partition {_listed(stuck)}: recover each once, on one node"
    if empty := _numbers(_empty(newest, node_id, kept, gone)):
        # Every remaining node names the same one, so that no partition is restarted twice.
        first = next((one.id for one in newest.members if one.id not in gone), node_id)
        selection = ("--partitions", _listed(empty, ","), "--lost", _listed(gone, ","))
        yield (
            f"no copy is left of partition {_listed(empty)}, unless another remaining node lists one. To"
            f" give up all its events and restart it empty, run once:"
            f" {to_type('unsafe-recover', file, '--id', first, *selection)}"
        )


def _afterwards(
    file: Path, node_id: str, chosen: Sequence[_Kept], gone: Sequence[str], *, may_return: bool
) -> Iterator[str]:
    """How the recovered partitions get their other replicas back. `may_return`: the cluster map accepts
    empty data directories for the nodes `gone`."""
    if may_return and gone:
        yield f"{_listed(gone)} may come back with empty data directories, and fetch everything"
        return
    voted = {node_of(voter) for one in chosen for voter in one.voters}
    others = gone or sorted(voted - {node_id}, key=by_id)
    yield "a damaged copy on another node is fetched again. For each node whose data is lost, run one of:"
    for other in others or ["ID"]:
        yield f"  {to_type('cluster', 'replace', other, '--config', file)}"
        yield f"  {to_type('cluster', 'remove', other, '--dead', '--config', file)}"


def _newest_map(storage: Storage, settings: Settings, node_id: str) -> ClusterMap:
    """The newest map that the node knows. It may have heard of one that its log lacks."""
    identity = storage.identity
    founding = founding_map_for(settings, storage)
    known = Bootstrap(storage, node_id, identity.replica_id, founding, incarnation=identity.incarnation).map
    try:
        logged = _map_in(storage, settings.partitions)
    except Corrupt:  # the other partitions can be recovered all the same
        return known
    return logged if logged is not None and logged.version > known.version else known


def _append_map(storage: Storage, newest: ClusterMap) -> None:
    """Append the map to the control partition, which is this node's alone now. A map's version is its
    version in the stream, which has no gaps, so each version up to its own gets the same content."""
    head = storage.head(newest.control, CONTROL_STREAM)
    versions = range(head.version + 1 if head else 1, newest.version + 1)
    for start in range(0, len(versions), _MAPS_PER_ENTRY):
        some = versions[start : start + _MAPS_PER_ENTRY]
        events = [NewEvent(MAP_TYPE, replace(newest, version=version).encode()) for version in some]
        storage.write([own_events(storage.load(newest.control), CONTROL_STREAM, some[0], events)])
    storage.sync()


def _map_in(storage: Storage, control: int) -> ClusterMap | None:
    """The newest map in the log, None if it has none."""
    head = storage.head(control, CONTROL_STREAM)
    if head is None:
        return None
    (entry,) = storage.entries_at(control, [head.index])
    placed = [one for one in entry.placed() if one.part.stream == CONTROL_STREAM][-1]
    return ClusterMap.decode(unpack_chunks(entry.chunks(placed))[-1][2])
