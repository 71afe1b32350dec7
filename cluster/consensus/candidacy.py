"""Election timeouts: when a group on this node campaigns, and when it leaves the election to others.

An election starts after a randomized timeout (Raft §5.2). It starts sooner, in order of rank, when the
registry knows that the leader is down (rules 12 and 13). A leader that could not replicate lets the others
campaign first (rule 35). This module only computes times, in microseconds; `group` runs the election.
"""

from allsource.cluster.consensus.environment import Environment

LET_OTHERS_SUSPICIONS = 2
"""A leader that could not replicate does not campaign for this many suspicion timeouts. The delay doubles
with each further failure, up to four times this value."""
FAILED_LEADERSHIPS_MAX = 2
"""The delay stops growing after this many failed leaderships."""
WANT_AGAIN_GROWTH = 4
"""If that node is the preferred leader (rule 36), it asks for the leadership back after the same delay,
multiplied by this factor for each further failure. Other nodes lead meanwhile."""
ELECTION_SYNCS = 3
"""The syncs that an election is given time for. It needs two in sequence, the candidate's and the voters',
and each disk may be busy with another."""
ELECTION_TRIPS = 2
"""The round trips that each step of an election is given time for. It needs one, but the candidate may be
twice as far from another voter as this node is from both."""
FAILED_TERMS_MAX = 8
"""The election timeout stops growing after this many terms without a leader."""


class Candidacy:
    """The election timer of one group. Methods that return a time return the group's next deadline."""

    def __init__(self, partition: int, environment: Environment) -> None:
        self.may_campaign_us = 0
        """The group does not campaign before this time."""
        self._partition = partition
        self._environment = environment
        self._failed_terms = 0
        self._failed_leaderships = 0
        self._wants_again_us = 0
        self._defers_until_us = 0
        """See `defer`. 0 if this node has not deferred since the term began or had a leader."""
        self._election_ends_us = 0
        """The timeout of the election in which this node has voted; 0 once there is a leader."""

    # -- inputs

    def term_began(self) -> None:
        """A new term has begun and has no leader yet."""
        self._failed_terms = min(self._failed_terms + 1, FAILED_TERMS_MAX)
        self._defers_until_us = 0

    def leader_found(self) -> None:
        """The term has a leader."""
        self._failed_terms = self._defers_until_us = self._election_ends_us = 0

    def failed_to_replicate(self, now: int) -> None:
        """This node was the leader and could not replicate."""
        failures = self._failed_leaderships
        wait = LET_OTHERS_SUSPICIONS * self._environment.config.suspicion_us << failures
        self._failed_leaderships = min(failures + 1, FAILED_LEADERSHIPS_MAX)
        self.may_campaign_us = now + wait
        self._wants_again_us = now + wait * WANT_AGAIN_GROWTH**failures

    def committed(self) -> None:
        """This node, as leader, has committed an entry."""
        self._failed_leaderships = 0

    def peer_reachable(self, now: int) -> None:
        """A peer is back, so replication may work again."""
        self.may_campaign_us = min(self.may_campaign_us, now)

    # -- competing pre-candidates

    def ranks_after(self, peer: str) -> bool:
        """Whether the peer precedes this node in the order of succession."""
        own, other = self._rank(), self._environment.rank(self._partition, peer)
        return other is not None and (own is None or other < own)

    def defer(self, now: int) -> int | None:
        """The deadline when this node leaves the election to a better pre-candidate. None if it has done so
        before: that peer may not hear the replies, and would then ask forever."""
        if self._defers_until_us:
            return None
        self._defers_until_us = self.soon(now)
        return self._defers_until_us

    def after_outdated_candidate(self, deadline: int, now: int) -> int:
        """The deadline when a candidate's log is older than ours: almost now, whatever our rank, unless a
        better candidate is at work."""
        return min(deadline, max(self._defers_until_us, now + self._environment.jitter(2_000)))

    def _rank(self) -> int | None:
        return self._environment.rank(self._partition, self._environment.node_id)

    # -- deadlines

    def declines_leadership_for(self, now: int) -> int:
        """How much longer this node declines the leadership after failing to replicate; 0 if it does
        not."""
        return max(0, self._wants_again_us - now)

    def if_leader_falls_silent(self, now: int) -> int:
        """The randomized election timeout of Raft §5.2. It is a fallback: the registry usually reports a
        dead leader first."""
        span = self._environment.config.suspicion_us
        return now + span + self._environment.jitter(span)

    def soon(self, now: int) -> int:
        """The deadline when no leader is known: a short random delay, longer for lower-ranked nodes.

        The delay must let an election finish (the broadcast time of Raft §5.6), and each vote waits for a
        sync and a round trip. If those took longer than the delay, a candidate would time out before the
        first vote arrived, and a random node would win instead of the intended successor. The other disks
        are assumed to be as fast as ours. If they are slower, or the vote is split, each failed election
        doubles the time for syncs, up to the suspicion timeout.
        """
        config = self._environment.config
        rank = self._rank()
        needed = max(
            config.retry_us << max(0, self._failed_terms - 1), ELECTION_SYNCS * self._environment.sync_us()
        )
        span = min(needed, config.suspicion_us)
        wait = ELECTION_TRIPS * self._environment.longest_trip_us() + span + self._environment.jitter(span)
        return now + wait + (3 if rank is None else rank) * config.stagger_us

    def after_voting(self, now: int) -> int:
        """The deadline when this node has voted, for itself or a peer."""
        self._election_ends_us = self.soon(now)
        return self._election_ends_us

    def by_rank(self, deadline: int, now: int) -> int:
        """The deadline when the leader is down: now for the first successor, one stagger later for each
        further rank, and never after `deadline`. An election in progress keeps its time."""
        rank = self._rank()
        if rank is None:
            return self.soon(now)
        turn = now + rank * self._environment.config.stagger_us
        return min(deadline, max(turn, self._defers_until_us, self._election_ends_us))
