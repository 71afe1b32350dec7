"""Every change of the cluster map, each a pure function from one map to the next.

  founding_map    version 0, from the founders' config file
  apply           make the members those of a config file: joins and departures in one change
  cancel          return to the members before the unfinished joins and departures
  limit_catch_up  set the rate at which every node copies
  pause           stop all copies and all automatic changes, or resume them
  join            a node asks to join, with its data directory
  leave           drain a member: the others take over its replicas
  take_out        remove a dead member immediately
  bar             part of each change: a wiped member that is removed may not join by itself
  replace         a member's data directory is lost: a new one may take its node id
  lose            the same, without the safety checks
  cordon          a member is to lead nothing, or to lead again
  mark_lost       a member has been silent for too long: others take its replicas (`repair`)
  move            give single replicas to other members (`relief`)
  readmit         a lost member gets its share of the replicas again
  renew           one replica of one partition is corrupt: its node starts a new one
  reassign        redistribute the replicas, for example after a zone changed
  spread_control  take the quorum of the map's own partition out of one zone
  settle          all reassignments are done: joining nodes become members, leaving ones are removed

Each returns the next version of the map, or *the same object* if nothing changes, so a retry is harmless.
Otherwise it raises `InvalidRequest` with advice. None of them moves data: each group's leader works toward
the newest map from its current state, so no change waits for the previous one. With an `Inventory`, a
change that assigns replicas considers where they are, which members are down, and what fits.

A member that was added before its node connected (`apply`, `replace`) is `joining` and has no `replica_id`
yet. It is assigned partitions immediately, because assigning all new members together copies the least
data.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace as changed

from allsource.cluster.membership.assignment import assign, assign_control, found, with_owners
from allsource.cluster.membership.cluster_map import ClusterMap, Member, MemberState
from allsource.cluster.membership.exchanges import Exchanges
from allsource.cluster.membership.inventory import NOTHING_KNOWN, Inventory
from allsource.cluster.membership.replica_names import node_of, replica_name
from allsource.config.schema import NODES_MAX, Settings
from allsource.storage.model.errors import InvalidRequest

_DIGITS = re.compile(r"(\d+)")

Voters = Mapping[int, Collection[str]]
"""The nodes that vote, for each partition that must keep a quorum. They differ from the map's rows during a
move and after a forced recovery. A change that is given None assumes that the rows vote."""


def by_id(node: str) -> tuple[list[tuple[str, int]], str]:
    """The sort key of members. Numbers within ids compare by value, so n2 comes before n10."""
    parts = _DIGITS.split(node)
    pairs = zip(parts[::2], [*parts[1::2], "-1"], strict=True)
    return [(text, int(number)) for text, number in pairs], node


def founding_map(settings: Settings) -> ClusterMap:
    """Version 0. The order of the nodes in the file does not matter."""
    members = _in_order(members_of(settings))
    rows = found(_zones(members), settings.partitions, settings.replication_factor, _machines(members))
    return ClusterMap(
        version=0,
        cluster_id=settings.cluster_id,
        partitions=settings.partitions,
        replication_factor=settings.replication_factor,
        members=members,
        replicas=rows,
    )


def members_of(settings: Settings, now: ClusterMap | None = None) -> list[Member]:
    """The nodes of a config file, as members. Its optional nodes count if they are members of `now`."""
    staying = (
        {member.id for member in now.members if member.state is not MemberState.LEAVING} if now else ()
    )
    return [
        Member(node.id, node.host, node.port, node.http_port, node.zone, machine=node.machine)
        for node in (*settings.nodes, *(node for node in settings.optional_nodes if node.id in staying))
    ]


def apply(
    now: ClusterMap, wanted: Sequence[Member], replication_factor: int, inventory: Inventory = NOTHING_KNOWN
) -> ClusterMap:
    """Make `wanted` the members: others leave, new ones are awaited, and addresses and zones are
    updated. If they are the members already, uneven shares are evened out."""
    if not wanted:
        raise InvalidRequest("a cluster needs at least one member; to shut it down, stop its nodes")
    names = {member.id for member in wanted}
    members = [_wanted(now.member(member.id), member) for member in wanted]
    members += [left for member in now.members if member.id not in names for left in _leaving(member)]
    if _in_order(members) == now.members and replication_factor == now.replication_factor:
        return _evened(now, inventory)
    return _next(now, members, inventory, replication_factor)


def before_change(history: Sequence[ClusterMap]) -> ClusterMap:
    """The newest of these consecutive versions in which no member is new or leaving, or else the oldest.
    A member that replaces its data directory is not new. One that was marked as lost before it had joined
    is new only until other members change, or a cancellation would undo those finished changes too."""
    found = history[0]
    for later in history[1:]:
        differing = {member.id for member in later.members} ^ {member.id for member in found.members}
        excused = () if differing.issubset(later.lost) else later.lost
        if all(
            member.state is MemberState.MEMBER
            or (member.state is MemberState.JOINING and (found.member(member.id) or member.id in excused))
            for member in later.members
        ):
            found = later
    return found


def cancel(now: ClusterMap, earlier: ClusterMap, inventory: Inventory = NOTHING_KNOWN) -> ClusterMap:
    """Return to the members, zones, replication factor and placement of `earlier` (`before_change`).

    Data that is gone cannot return, so the removal of a dead member, a replacement and the repair of a lost
    node all continue. The addresses stay too."""
    members = [back for member in now.members for back in _as_before(member, earlier.member(member.id))]
    if [(each.id, each.state) for each in members] == [(each.id, each.state) for each in now.members]:
        return now
    staying = {member.id for member in members if member.state is not MemberState.LEAVING}
    rows = []
    for partition in range(len(now.replicas)):
        old, present = earlier.nodes_of(partition), now.nodes_of(partition)
        nodes = dict.fromkeys(
            [*(node for node in old if node in present or node not in now.lost), *present]
        )
        rows.append(tuple(node for node in nodes if node in staying)[: len(old)])
    following = _next(changed(now, replicas=tuple(rows)), members, inventory, earlier.replication_factor)
    numbered = now.with_rows([following.nodes_of(partition) for partition in range(len(rows))])
    return changed(following, replicas=numbered.replicas)


def limit_catch_up(now: ClusterMap, bytes_per_s: int) -> ClusterMap:
    """Let every node copy at this rate, or for 0 at the one in its config file."""
    if bytes_per_s == now.catch_up_bytes_per_s:
        return now
    return changed(now, version=now.version + 1, catch_up_bytes_per_s=bytes_per_s)


def pause(now: ClusterMap, *, paused: bool) -> ClusterMap:
    """Pause or resume all copies and all automatic changes."""
    return now if paused == now.paused else changed(now, version=now.version + 1, paused=paused)


def join(
    now: ClusterMap,
    node: Member,
    replication_factor: int = 1,
    inventory: Inventory = NOTHING_KNOWN,
    *,
    is_wiped: bool = False,
) -> ClusterMap:
    """Add a node that asks to join; `node.replica_id` is the id of its data directory. If its config file
    has a higher replication factor, the cluster adopts it: a cluster of one node could only have a factor
    of 1. A node that `is_wiped` only asks for its member's place, so it does not undo a removal."""
    known, others, inventory = now.member(node.id), _without(now, node.id), inventory.expecting(node.id)
    if (version := now.removed.get(node.replica_id)) is not None:
        raise InvalidRequest(
            f"the data directory of {node.id} was removed from the cluster in version {version} of the "
            "cluster map, and cannot rejoin: start the node with an empty one"
        )
    if known is None and (is_wiped or (node.machine or node.id) in now.barred):
        raise InvalidRequest(
            f"{node.id} was removed from the cluster while it waited for its replacement. To add it again,"
            " run `allsource cluster apply` with a file that names it, and start it",
            removed=True,
        )
    # Its file may be from before the zones were applied or corrected.
    first = now.member(node.machine) if node.machine != node.id else None
    node = changed(node, zone=(first.zone if first else "") or node.zone or (known or node).zone)
    if node.zone:  # further processes of its machine may have joined before it
        others = [changed(each, zone=node.zone) if each.machine == node.id else each for each in others]
    if known is None:
        joining = changed(node, state=MemberState.JOINING)
        return _next(now, [*others, joining], inventory, max(now.replication_factor, replication_factor))
    if known.replica_id != node.replica_id and not is_awaited(known):
        raise InvalidRequest(
            f"{node.id} belongs to the cluster with another data directory. If that directory is "
            f"permanently lost, let this node replace it: allsource cluster replace {node.id}",
            needs_replacement=True,
        )
    arrived = changed(node, state=known.state)
    if arrived == known:
        return now
    if is_awaited(known) and node.id in now.lost:
        return _next(_unmarked(now, node.id), [*others, arrived], inventory)
    if (arrived.zone, arrived.machine) != (known.zone, known.machine):
        return _next(now, [*others, arrived], inventory)  # its replicas were assigned for another place
    _check_members([*others, arrived])
    return _with_members(now, [*others, arrived])


def awaits_zone(now: ClusterMap, node: Member, living: Collection[str]) -> bool:
    """Whether a further process must wait for its machine's first one, which is down and has another zone
    in the map. The machine may have moved, and its process would vote for the wrong zone."""
    first, known = now.member(node.machine), now.member(node.id)
    if first is None or first.id == node.id or (known and known.replica_id == node.replica_id):
        return False
    return len({"", node.zone, first.zone}) == 3 and (is_awaited(first) or first.id not in living)


def leave(now: ClusterMap, node: str, inventory: Inventory = NOTHING_KNOWN) -> ClusterMap:
    """Start draining a member. `settle` removes it once the others have all its partitions."""
    member = _member(now, node)
    if member.state is MemberState.LEAVING:
        return now
    return _next(now, [*_without(now, node), *_leaving(member)], inventory)


def take_out(
    now: ClusterMap,
    node: str,
    living: Collection[str],
    voters: Voters | None = None,
    inventory: Inventory = NOTHING_KNOWN,
) -> ClusterMap:
    """Remove a dead member immediately and permanently. `living` lists the nodes that are up."""
    member = _member(now, node)
    _check_dead(now, member, living, voters, "drain it instead: allsource cluster remove")
    return _next(now, _without(now, node), inventory, removed=[member])


def bar(following: ClusterMap, wiped: Collection[str]) -> ClusterMap:
    """The same version, in which those `wiped` nodes that do not stay are `barred`, and no member that
    stays is."""
    staying = {member.id for member in following.members if member.state is not MemberState.LEAVING}
    return changed(following, barred=tuple(sorted({*following.barred, *wiped} - staying, key=by_id)))


def replace(
    now: ClusterMap,
    node: str,
    living: Collection[str],
    voters: Voters | None = None,
    inventory: Inventory = NOTHING_KNOWN,
) -> ClusterMap:
    """Let a new data directory take the member's id, with new replicas of all its partitions."""
    member = _member(now, node)
    if is_awaited(member):
        return now
    if member.state is MemberState.LEAVING:
        raise InvalidRequest(f"{node} is leaving: allsource cluster remove {node} --dead")
    _check_dead(
        now,
        member,
        living,
        voters,
        "to discard its data, stop it first, and then run: allsource cluster replace",
    )
    if node in now.lost:  # in one version with the replacement
        now = changed(readmit(now, node, inventory), version=now.version)
    return lose(now, node)


def lose(now: ClusterMap, node: str) -> ClusterMap:
    """Like `replace`, but without checking that a quorum remains: for a forced recovery (rule 30)."""
    member = _member(now, node)
    awaited = changed(member, replica_id="", state=MemberState.JOINING)
    following = _with_members(now, [*_without(now, node), awaited], removed=[member])
    return _renewed(following, node, range(len(now.replicas)))


def cordon(now: ClusterMap, node: str, *, cordoned: bool) -> ClusterMap:
    """Cordon or uncordon a member. Its replicas stay where they are."""
    if (_member(now, node).id in now.cordoned) == cordoned:
        return now
    return changed(
        now, version=now.version + 1, cordoned=tuple(sorted({*now.cordoned} ^ {node}, key=by_id))
    )


def mark_lost(now: ClusterMap, node: str, moved: Mapping[int, Sequence[str]]) -> ClusterMap:
    """Mark a member as lost, and give the `moved` partitions to these nodes. No other replica moves."""
    return move(_marked(now, [node]), moved)


def move(now: ClusterMap, moved: Mapping[int, Sequence[str]]) -> ClusterMap:
    """Give the `moved` partitions to these nodes, and even out the preferred leaders."""
    *rows, control = (moved.get(p) or now.nodes_of(p) for p in range(len(now.replicas)))
    return now.with_rows([*with_owners(rows, now.lost), control])


def readmit(now: ClusterMap, node: str, inventory: Inventory = NOTHING_KNOWN) -> ClusterMap:
    """Give a lost member its share of the replicas and leaders again. Other cordoned members get none."""
    if node not in now.lost:
        return now
    spared = {*now.cordoned} - {node}
    return _next(_unmarked(now, node), now.members, inventory.expecting(node), spared=spared)


def renew(now: ClusterMap, partition: int, node: str, generation: int) -> ClusterMap:
    """Give the member a new replica in place of the corrupt one numbered `generation`.

    Call this only when `erasure.decide` allows it: a new replica does not count until it has caught up.
    """
    if not 0 <= partition <= now.control:
        raise InvalidRequest(f"partition {partition} is out of range: 0 to {now.control}")
    if now.generation_at(partition, node) != generation:
        return now  # already renewed, or no longer assigned
    if len(now.replicas[partition]) == 1:
        what = now.name_of(partition)
        raise InvalidRequest(f"{node} has the only replica of {what}, so no other node can supply the data")
    return _renewed(_with_members(now, now.members), node, [partition])


def renew_all(now: ClusterMap, node: str, generations: Mapping[int, int | None]) -> ClusterMap:
    """`renew` in one version, for several partitions that other nodes hold too."""
    named = [p for p, number in generations.items() if now.generation_at(p, node) == number]
    return _renewed(_with_members(now, now.members), node, named) if named else now


def reassign(now: ClusterMap, inventory: Inventory = NOTHING_KNOWN) -> ClusterMap:
    """Redistribute the replicas over the current members."""
    following = _next(now, now.members, inventory)
    return now if following.replicas == now.replicas else following


def spread_control(now: ClusterMap) -> ClusterMap:
    """Reduce the voters of the map's own partition if one zone holds their quorum, and need not. A founding
    map can be like that, and so can a stored map whose voters were chosen without zones."""
    staying = [member for member in now.members if member.state is not MemberState.LEAVING]
    *rows, control = map(now.nodes_of, range(len(now.replicas)))
    staying = [member for member in staying if member.id in control or member.id not in now.lost]
    fewer = assign_control(control, _zones(staying), _machines(staying))
    return now.with_rows([*rows, fewer]) if len(fewer) < len(control) else now


def settle(now: ClusterMap) -> ClusterMap:
    """Apply this once every group matches the map: joining nodes become members, and leaving ones are
    removed. A lost one is still joining, because the groups match the map without it."""
    gone = [member for member in now.members if member.state is MemberState.LEAVING]
    members = [
        member if is_awaited(member) or member.id in now.lost else changed(member, state=MemberState.MEMBER)
        for member in now.members
        if member not in gone
    ]
    return now if tuple(members) == now.members else _with_members(now, members, removed=gone)


def with_replica_ids(founding: ClusterMap, replica_ids: Mapping[str, str]) -> ClusterMap:
    """The founding map with the replica ids of the founders, who have met. Every change must start from
    this map, because a removed member is identified by its data directory."""
    members = tuple(
        changed(member, replica_id=replica_ids.get(member.id, "")) for member in founding.members
    )
    return changed(founding, members=members)


def is_awaited(member: Member) -> bool:
    """Whether the member was added to the map and its node has not joined yet."""
    return member.state is MemberState.JOINING and not member.replica_id


def why_removed(now: ClusterMap, node: str, version: int) -> str:
    """The message for a data directory that this version of the map has removed."""
    if now.member(node) is None:
        return (
            f"version {version} of the cluster map has removed node {node} and this data directory. To "
            "join again, start the node with an empty data directory"
        )
    return (
        f"version {version} of the cluster map has removed this data directory, and another one replaces it"
        f" as node {node}. Start the node with the directory that replaced it, or else with an empty one"
    )


# -- helpers


def _next(
    now: ClusterMap,
    members: Iterable[Member],
    inventory: Inventory,
    replication_factor: int | None = None,
    removed: Sequence[Member] = (),
    spared: Collection[str] = (),
) -> ClusterMap:
    """The next version, with these members and the replicas assigned to those that stay."""
    factor = replication_factor or now.replication_factor
    following = _with_members(now, members, removed)
    staying = [member for member in following.members if member.state is not MemberState.LEAVING]
    if not staying:
        raise InvalidRequest("the last member cannot leave; to shut the cluster down, stop its node")
    _check_members(following.members)
    rows, replaced = _without_overdue(following, [member.id for member in staying], inventory)
    following = _marked(following, replaced)
    zones, machines = _zones(staying), _machines(staying)
    dealt = assign(rows, zones, factor, machines, following.lost, inventory=inventory, spared=spared)
    return changed(following, replication_factor=factor, replicas=now.with_rows(dealt).replicas)


def _without_overdue(
    following: ClusterMap, staying: Sequence[str], inventory: Inventory
) -> tuple[list[tuple[str, ...]], list[str]]:
    """The rows after the repairs that the new members make possible, and the nodes that these replace."""
    exchanges, replaced = Exchanges(following, inventory), []
    closed = {*inventory.down, *following.lost, *following.cordoned}
    receivers = [node for node in staying if node not in closed]
    for node in filter(inventory.overdue.__contains__, staying):
        held = [p for p, row in enumerate(exchanges.rows) if node in row and p in inventory.voters]
        if exchanges.substitute(node, held, receivers) != held:
            replaced.append(node)
    return [*exchanges.rows, following.nodes_of(following.control)], replaced


def _evened(now: ClusterMap, inventory: Inventory) -> ClusterMap:
    """Only if the inventory shows that nothing is missing or moving."""
    rows = [{*now.nodes_of(partition)} for partition in range(now.partitions)]
    is_settled = all({*inventory.voters.get(p, ())} == row for p, row in enumerate(rows))
    if now.lost or inventory.down or not is_settled:
        return now
    following = reassign(now, inventory)
    return now if all({*following.nodes_of(p)} == row for p, row in enumerate(rows)) else following


def _with_members(now: ClusterMap, members: Iterable[Member], removed: Sequence[Member] = ()) -> ClusterMap:
    """The next version, with these members and the same replicas."""
    version = now.version + 1
    gone = {member.replica_id: version for member in removed if member.replica_id}
    ordered = _in_order(members)
    cordoned = tuple(member.id for member in ordered if member.id in now.cordoned)
    lost = tuple(member.id for member in ordered if member.id in now.lost)
    return changed(
        now, version=version, members=ordered, removed={**now.removed, **gone}, cordoned=cordoned, lost=lost
    )


def _marked(now: ClusterMap, nodes: Iterable[str]) -> ClusterMap:
    return changed(now, lost=tuple(sorted({*now.lost, *nodes}, key=by_id)))


def _unmarked(now: ClusterMap, node: str) -> ClusterMap:
    return changed(now, lost=tuple(other for other in now.lost if other != node))


def _renewed(following: ClusterMap, node: str, partitions: Iterable[int]) -> ClusterMap:
    """The same version, with new replicas of these partitions on the node."""
    replicas = list(following.replicas)
    for partition in partitions:
        replicas[partition] = tuple(
            replica_name(node, following.new_generation) if node_of(replica) == node else replica
            for replica in replicas[partition]
        )
    return changed(following, replicas=tuple(replicas))


def _wanted(known: Member | None, wanted: Member) -> Member:
    """The new record of a member that a config file lists."""
    if known is None:
        return changed(wanted, state=MemberState.JOINING, replica_id="")
    stays = MemberState.MEMBER if known.state is MemberState.LEAVING else known.state
    return changed(wanted, replica_id=known.replica_id, state=stays)


def _leaving(member: Member) -> list[Member]:
    """The record of a member that should leave; none if its node never joined."""
    return [] if is_awaited(member) else [changed(member, state=MemberState.LEAVING)]


def _as_before(member: Member, earlier: Member | None) -> list[Member]:
    """The record of a member after `cancel`. A new data directory may be in another zone."""
    if earlier is None:
        return [member] if member.state is MemberState.MEMBER else _leaving(member)
    zone = earlier.zone if earlier.replica_id == member.replica_id else member.zone
    return [_wanted(member, changed(member, zone=zone))]


def _in_order(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(sorted(members, key=lambda member: by_id(member.id)))


def _zones(members: Iterable[Member]) -> dict[str, str]:
    return {member.id: member.zone for member in members}


def _machines(members: Iterable[Member]) -> dict[str, str]:
    return {member.id: member.machine for member in members}


def _without(now: ClusterMap, node: str) -> list[Member]:
    return [member for member in now.members if member.id != node]


def _member(now: ClusterMap, node: str) -> Member:
    member = now.member(node)
    if member is None:
        known = ", ".join(member.id for member in now.members)
        raise InvalidRequest(f"the cluster has no member {node!r}; its members are {known}")
    return member


def _check_members(members: Sequence[Member]) -> None:
    if len(members) > NODES_MAX:
        raise InvalidRequest(f"a cluster has at most {NODES_MAX} members; remove one first")
    taken: dict[str, str] = {}
    for member in members:
        for port in (member.port, member.http_port):
            address = f"{member.host}:{port}"
            if address in taken:
                raise InvalidRequest(f"{member.id} and {taken[address]} cannot both be at {address}")
            taken[address] = member.id


def _check_dead(
    now: ClusterMap, member: Member, living: Collection[str], voters: Voters | None, instead: str
) -> None:
    """Raise unless the node is down, and each of its partitions has a quorum without it."""
    if member.id in living:
        raise InvalidRequest(f"{member.id} is up: {instead} {member.id}")
    if is_awaited(member):
        return
    if voters is None:
        present = {member.id for member in now.members if not is_awaited(member)}
        voters = {
            p: [node for node in now.nodes_of(p) if node in present] for p in range(len(now.replicas))
        }
    for partition, row in voters.items():
        down = [node for node in row if node not in living]
        if member.id in row and 2 * len(down) >= len(row):
            others = ", ".join(node for node in down if node != member.id) or "it, with its data,"
            raise InvalidRequest(
                f"without {member.id}, {now.name_of(partition)} has no majority of live replicas: start "
                f"{others} first"
            )
