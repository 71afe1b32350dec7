"""Mutants of membership changes, for the themes `exchanges` and `machines`. They lose committed entries,
stall groups, or gather a quorum in one place."""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from unittest import mock

from msgspec.structs import replace

from allsource.cluster.consensus import reassignment as moves
from allsource.cluster.consensus.group import Group
from allsource.cluster.consensus.leadership import Leadership
from allsource.cluster.consensus.log import RaftLog
from allsource.cluster.consensus.messages import AppendReply, RequestVote, VoteReply
from allsource.cluster.consensus.quorum import stored_by_majority
from allsource.cluster.consensus.reassignment import Reassignments
from allsource.cluster.membership.domains import FailureDomains
from allsource.cluster.membership.replica_names import generation_of, node_of, replica_name
from allsource.storage.model.entry import Configuration


def _count_guests(self: Leadership, durable: int) -> int:
    match = {replica: progress.match for replica, progress in self.progress.items()}
    match[self._replica] = durable
    index = stored_by_majority(Configuration(tuple(match)), match)
    return index if self._log.term_at(index) == self.term else 0


def _all_at_once(
    present: Configuration, target: Sequence[str], leader: str, ready: Collection[str], _: FailureDomains
) -> Configuration | None:
    wanted = tuple(sorted(target))
    return Configuration(wanted) if wanted != present.voters and {*wanted} <= {leader, *ready} else None


def _without_waiting(self: Group) -> bool:
    return self.committed_in_term and self.leadership is not None and self.leadership.successor is None


@contextmanager
def _in_force_when_committed() -> Iterator[None]:
    """The log does not know what is committed: the group tells it."""
    commits: dict[int, int] = {}

    def advance(self: Group, commit: int) -> None:
        _advance_commit(self, commit)
        commits[id(self.log)] = self.commit

    def configuration(self: RaftLog) -> Configuration:
        found = self.configurations_from(commits.get(id(self), 0))
        return found[0] if found else Configuration(())

    with (
        mock.patch.object(Group, "_advance_commit", advance),
        mock.patch.object(RaftLog, "configuration", property(configuration, lambda *_: None), create=True),
    ):
        yield


_advance_commit = Group._advance_commit


def _any_copy_acknowledges(self: Group, sender: str, reply: AppendReply, now: int) -> None:
    """An acknowledgement from any replica on a node counts for the replica that is a voter."""
    voters = self.log.configuration.members()
    copies = [generation_of(replica) for replica in voters if node_of(replica) == sender]
    _on_append_reply(
        self,
        sender,
        replace(reply, replica_generation=copies[0] if copies else reply.replica_generation),
        now,
    )


_on_append_reply = Group._on_append_reply


def _any_copy_votes(self: Group, sender: str, reply: VoteReply, now: int) -> None:
    """A node that has lost its replica, including its votes and log, votes as the old replica."""
    voters = self.log.configuration.members()
    copies = [generation_of(replica) for replica in voters if node_of(replica) == sender]
    _on_vote_reply(
        self,
        sender,
        replace(reply, replica_generation=copies[0] if copies else reply.replica_generation),
        now,
    )


_on_vote_reply = Group._on_vote_reply


def _over_by_the_map(self: Reassignments, group: Group) -> bool:
    return bool(self._rows) and group.leadership is None and not self._wants(group)


def _only_voters_vote(self: Group, sender: str, ask: RequestVote, now: int) -> None:
    """A replica that is not a voter in its own log refuses to vote, although its log may just be stale."""
    if self.votes and replica_name(sender, ask.replica_generation) in self.log.configuration.members():
        _on_request_vote(self, sender, ask, now)
    else:
        self._answer_vote(sender, ask, granted=False)


_on_request_vote = Group._on_request_vote


def _patched(owner: object, name: str, replacement: object) -> Callable[[], AbstractContextManager[object]]:
    return lambda: mock.patch.object(owner, name, replacement)


MEMBER_MUTANTS: dict[str, tuple[str, Callable[[], AbstractContextManager[object]]]] = {
    "rule-7-guests-count": (
        "What guests have counts for the majority",
        _patched(Leadership, "committable", _count_guests),
    ),
    "rule-7-no-joint": (
        "The new voters decide alone from the first moment",
        _patched(moves, "next_configuration", _all_at_once),
    ),
    "rule-7-two-at-once": (
        "The next change begins before the last one is committed",
        _patched(Group, "may_reconfigure", _without_waiting),
    ),
    "rule-8-when-committed": (
        "A configuration is in force when it is committed, not when it is appended",
        _in_force_when_committed,
    ),
    "rule-39-acknowledges-as-old": (
        "The acknowledgements of one copy count for another of its node",
        _patched(Group, "_on_append_reply", _any_copy_acknowledges),
    ),
    "rule-39-votes-as-old": (
        "The votes of one copy count for another of its node",
        _patched(Group, "_on_vote_reply", _any_copy_votes),
    ),
    "rule-39-only-known-voters": (
        "A replica that has not heard yet that it votes refuses to",
        _patched(Group, "_on_request_vote", _only_voters_vote),
    ),
    "rule-18-dropped-by-the-map": (
        "A copy is dropped as soon as the map gives its partition to others",
        _patched(Reassignments, "is_over", _over_by_the_map),
    ),
}
"""By name: what is broken, and how to break it temporarily."""

FULL_MUTANTS: dict[str, tuple[str, Callable[[], AbstractContextManager[object]]]] = {
    "rule-57-released-by-the-map": (
        "A full node releases a replica without its leader's report",
        _patched(Reassignments, "has_moved", _over_by_the_map),
    ),
}

MACHINE_MUTANTS: dict[str, tuple[str, Callable[[], AbstractContextManager[object]]]] = {
    "rule-47-any-machine": (
        "The steps of a change take each node for a machine",
        _patched(FailureDomains, "machine_of", lambda _, replica: node_of(replica)),
    ),
    "rule-47-any-zone": (
        "The steps of a change take each machine for a zone",
        _patched(FailureDomains, "zone_of", FailureDomains.machine_of),
    ),
}
