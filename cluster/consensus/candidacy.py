"""Election timeouts: when a group on this node campaigns, and when it leaves the election to others.

An election starts after a randomized timeout (Raft §5.2). It starts sooner, in order of rank, when the
registry knows that the leader is down (rules 12 and 13). A leader that could not replicate lets the others
campaign first (rule 35). This module only computes times, in microseconds; `group` runs the election.
"""

from __future__ import annotations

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

    # -- inputs

    def term_began(self) -> None:
        """A new term has begun and has no leader yet."""
        self._failed_terms = min(self._failed_terms + 1, FAILED_TERMS_MAX)

    def leader_found(self) -> None:
        """The term has a leader."""
        self._failed_terms = 0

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
        sync. If a sync took longer than the delay, a candidate would time out before the first vote
        arrived, and a random node would win instead of the intended successor. The other disks are assumed
        to be as fast as ours. If they are slower, or the vote is split, each failed election doubles the
        delay, up to the suspicion timeout.
        """
        config = self._environment.config
        rank = self._environment.rank(self._partition)
        needed = max(
            config.retry_us << max(0, self._failed_terms - 1), ELECTION_SYNCS * self._environment.sync_us()
        )
        span = min(needed, config.suspicion_us)
        wait = span + self._environment.jitter(span)
        return now + wait + (3 if rank is None else rank) * config.stagger_us

    def by_rank(self, deadline: int, now: int) -> int:
        """The deadline when the leader is down: now for the first successor, one stagger later for each
        further rank, and never after `deadline`."""
        rank = self._environment.rank(self._partition)
        if rank is None:
            return self.soon(now)
        return min(deadline, now + rank * self._environment.config.stagger_us)
