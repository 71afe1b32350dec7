"""`allsource unsafe-recover`: a majority is lost for good, and one node goes on alone (RULES.md rule 30).

Nothing that is left can tell whether the lost majority had committed more. So this is a decision of people:
the command shows, for each partition that the node keeps, how far its copy reaches and since when there is
nothing, and does nothing before it is told which partitions. Then the node's copy becomes the whole group
(`model.forced`): what it holds is committed, what it does not hold is gone. The partition's log says for
ever that this was done, and the node's own log says it at the next start.

The cluster's map counts the lost nodes as those who must agree, and would let nobody replace them. So who
recovers the map's own partition says which nodes are lost, and they begin anew (`changes.lose`): they come
back with empty directories or not at all. Where only their copy of a partition is damaged, none is lost:
they fetch it anew from the node that went on (`keeping.steward`).
"""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click

from allsource.cluster.membership.changes import is_awaited, lose
from allsource.cluster.membership.cluster_map import CONTROL_STREAM, MAP_TYPE, ClusterMap
from allsource.cluster.membership.copies import replica_name
from allsource.config.load import load_settings
from allsource.config.schema import Settings
from allsource.node.assembly import open_node_storage
from allsource.node.cli.elsewhere import refuse_to_begin_empty
from allsource.node.cli.output import echo_json, echo_table, note, require_person, say, to_type
from allsource.node.formation.copies import Copies
from allsource.node.formation.formation import Formation
from allsource.node.formation.migrated import founding_map_for
from allsource.node.member.damage import remembered
from allsource.storage.files.format import now_rfc3339, read_format
from allsource.storage.interface import Storage
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import NewEvent
from allsource.storage.model.forced import FORCED, forced, own_events
from allsource.storage.model.history import history_id
from allsource.storage.model.log import PartitionState
from allsource.storage.model.times import rfc3339

MISSED_TERMS_MAX = 1 << 20
"""So many leaders may have been elected of whom this node never heard. Should a lost voter come back after
all, what it has of their terms must not count as that with which this log goes on."""

_WARNING = """\
The events that only the lost nodes had are gone: of each partition, whatever was acknowledged after its
newest entry here. What is here and was never acknowledged may become part of the log.
Stop every node that is left, and compare: go on with a partition at the node whose `term` is highest, and
of those at the one whose `index` is; at one node only, ever.
"""


@click.command("unsafe-recover")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--id", "node_id", required=True, help="The node that goes on alone; it must not be running.")
@click.option("--partitions", "given", metavar="N,N", help="These, without asking; or `all`.")
@click.option(
    "--lost",
    metavar="ID,ID",
    help="The nodes whose data is gone for good, with the map's partition; or `none`.",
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
        copies = Copies(storage, settings.partitions + 1).kept
        kept = [
            _kept(storage, partition, replica_name(node_id, copy)) for partition, copy in copies.items()
        ]
        if as_json:
            echo_json({"node": node_id, "partitions": [one.as_json() for one in kept]})
            return 0
        _show(node_id, kept, settings.partitions)
        chosen = _chosen(kept, given, sure=yes)
        gone = []
        if any(one.state.partition == settings.partitions for one in chosen):
            gone = _lost(settings, node_id, lost)
        for one in chosen:
            _recover(storage, node_id, one)
        if gone:
            _begin_anew(storage, settings, node_id, gone)
    finally:
        storage.close()
    if chosen:
        say(f"{len(chosen)} partitions are {node_id}'s alone now")
        say(f"start it: {to_type('node', file, '--id', node_id)}")
        if gone:
            say(f"{', '.join(gone)} may come back with empty data directories, and fetch everything")
        else:
            remove = to_type("cluster", "remove", "ID", "--config", file)
            say(f"a damaged copy is fetched anew then; who is lost is taken out: {remove}")
    return 0


class _Kept(NamedTuple):
    """What the node has of a partition."""

    state: PartitionState
    replica: str
    """What this copy is called."""
    damage: str
    """What is damaged of it."""

    @property
    def voters(self) -> Sequence[str]:
        """Who votes in its group, as its log says."""
        found = self.state.configurations
        return found[-1].configuration.voters if found else ()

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
        return _Kept(storage.load(partition), replica, remembered(storage, partition))
    except Corrupt as fault:
        return _Kept(PartitionState(partition), replica, fault.message)


def _show(node_id: str, kept: Sequence[_Kept], control: int) -> None:
    note(_WARNING)
    rows = [
        [
            f"{one.state.partition}{' (the cluster map)' if one.state.partition == control else ''}",
            " ".join(one.voters),
            f"{one.state.last_term}",
            f"{one.state.last_index}",
            f"{one.state.last_index - one.state.hard.commit}",
            "damaged" if one.damage else rfc3339(one.state.last_timestamp_us),
        ]
        for one in kept
    ]
    columns = ("partition", "voters", "term", "index", "unconfirmed", "may be lost: all after")
    echo_table(f"what {node_id} has", columns, rows)


def _chosen(kept: Sequence[_Kept], given: str | None, *, sure: bool) -> list[_Kept]:
    """The partitions to recover; raises `UsageError` or `Abort`."""
    if given is None:
        require_person("--partitions names those that shall go on")
        given = click.prompt(
            "Which partitions shall go on with what is here? Numbers, or `all`; nothing ends this",
            default="",
            show_default=False,
            err=True,
        )
    by_number = {one.state.partition: one for one in kept}
    words = given.replace(",", " ").split()
    numbers = (
        [*by_number] if words == ["all"] else [int(word) if word.isdecimal() else -1 for word in words]
    )
    if strangers := [word for word, number in zip(words, numbers, strict=False) if number not in by_number]:
        raise click.UsageError(f"this node keeps no partition {strangers[0]!r}; nothing was changed")
    chosen = [by_number[number] for number in dict.fromkeys(numbers)]
    if damaged := [str(one.state.partition) for one in chosen if one.damage]:
        raise click.UsageError(
            f"damaged here: partition {', '.join(damaged)}. Go on with another node's copy, or restore a"
            " checkpoint; nothing was changed"
        )
    if chosen and not sure:
        names = ", ".join(str(one.state.partition) for one in chosen)
        require_person("--yes does it")
        click.confirm(f"Give up what only others had of partition {names}?", abort=True, err=True)
    return chosen


def _lost(settings: Settings, node_id: str, given: str | None) -> list[str]:
    """The nodes that are lost for good; raises `UsageError`."""
    if given is None:
        require_person("--lost names the nodes that are lost for good")
        given = click.prompt(
            "Which nodes are lost for good, with their data? Only they may come back, with empty"
            " directories; `none`, if only their copies of this partition are damaged",
            err=True,
        )
    names = list(dict.fromkeys(given.replace(",", " ").split()))
    if names == ["none"]:
        return []
    others = [node.id for node in settings.nodes if node.id != node_id]
    if not names or (strangers := sorted(set(names) - set(others))):
        what = f"{strangers[0]!r} is none of" if names else "name some of"
        raise click.UsageError(f"{what} the other nodes, {', '.join(others)}; nothing was changed")
    return names


def _recover(storage: Storage, node_id: str, one: _Kept) -> None:
    """Make this copy the whole group, durably."""
    partition = one.state.partition
    why = (
        f"unsafe-recover at {now_rfc3339()}: {node_id} went on alone from term {one.state.last_term}, index"
        f" {one.state.last_index}; the voters were {' '.join(one.voters)}"
    )
    newest = one.state.hard.term + MISSED_TERMS_MAX
    storage.write([forced(one.state, [one.replica], why, term=newest, history=history_id(os.urandom(8)))])
    storage.put_meta({f"{FORCED}{partition}": why.encode()})


def _begin_anew(storage: Storage, settings: Settings, node_id: str, lost: Collection[str]) -> None:
    """Append a map for each lost node to the control partition, which is this node's alone now."""
    identity = storage.identity
    known = Formation(
        storage,
        node_id,
        identity.replica_id,
        founding_map_for(settings, storage),
        incarnation=identity.incarnation,
    )
    newest = _map_in(storage, settings.partitions) or known.map
    maps = []
    for member in newest.members:
        if member.id in lost and not is_awaited(member):
            newest = lose(newest, member.id)
            maps.append(newest)
    if maps:
        state = storage.load(settings.partitions)
        storage.write([own_events(state, CONTROL_STREAM, maps[0].version, [_event(one) for one in maps])])
        storage.sync()


def _event(one: ClusterMap) -> NewEvent:
    return NewEvent(MAP_TYPE, one.encode())


def _map_in(storage: Storage, control: int) -> ClusterMap | None:
    """The newest map in the log, None if it has none."""
    head = storage.head(control, CONTROL_STREAM)
    if head is None:
        return None
    (entry,) = storage.entries_at(control, [head.index])
    placed = [one for one in entry.placed() if one.part.stream == CONTROL_STREAM][-1]
    return ClusterMap.decode(unpack_chunks(entry.chunks(placed))[-1][2])
