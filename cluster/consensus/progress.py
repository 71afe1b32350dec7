"""Flow control: what a leader knows about one follower, and how much it may send to one and to all.

In PROBE the leader does not know where the follower's log matches its own, so it keeps one message in
flight. In REPLICATE it knows, and streams a window of messages and bytes ahead of the replies (rule 21). A
rejection, a new connection or a timeout returns to PROBE. These are the states of etcd-io/raft's
`tracker/progress.go`; its third, SNAPSHOT, is not needed because gaps replicate like entries (rule 43).

Silence does not show whether messages are lost or only late. The probe after it is therefore empty, and
asks for the last entry that was sent: only a rejection makes the leader send entries again (rule 50).

After a probe, the window grows with each acknowledgement, as in TCP slow start (RFC 5681, section 3.1). On
a network that reorders messages, most of a wide window would be rejected, which would cause another probe
and another wide window.
"""

from collections import deque
from typing import Final, Literal

from allsource.storage.model.structs import NativeStruct

PROBE: Final = "probe"
REPLICATE: Final = "replicate"
State = Literal["probe", "replicate"]
FIRST_WINDOW: Final = 4
"""Messages that may be in flight right after a probe. Each acknowledged message adds one."""
PACE_ROUNDS: Final = 2
"""See `Progress.check_pace`. The first round may be the end of a long catch-up."""

SLICE_US = 1_000
SLICE_BYTES_MAX = 4 << 20
"""Bytes of entries passed to the connections per iteration: a few milliseconds of copying."""
SLICE_DISK_BYTES_MAX = 256 << 10
"""The part that may be read from disk: 2,000 records of a small event take about five milliseconds."""
BURST_US = 100_000
"""The burst size of the disk rate limit, as a duration at that rate. With a larger burst, a catch-up would
start unthrottled."""


class _Sent(NativeStruct, frozen=True, gc=False):
    """An unacknowledged message with entries."""

    last_index: int
    size: int
    at_us: int


class Progress:
    """The leader's view of one follower, a replica on `node`.

    * `match`: the highest index known to be durable there and equal to the leader's entry.
    * `next`: the next index to send.
    * `contact_us`: when it last responded in our term, or its heartbeat said that it follows us
      (CheckQuorum, rule 11).
    * `arrived`: its last index according to its heartbeats, synced or not.
    * `fetched`: the last entry that was read from disk for it.
    * `moved_us`: when a response or a heartbeat last showed that its log grew.
    * `waits`: sending to it is paused.
    * `probes_empty`: the probe carries no entries, because those that were sent may still arrive.
    * `inflight_bytes`: the bytes of entries in flight to it.
    """

    __slots__ = (
        "_inflight",
        "_round_began_us",
        "_round_index",
        "_timely_rounds",
        "_window_size",
        "arrived",
        "commit_sent",
        "contact_us",
        "fetched",
        "inflight_bytes",
        "match",
        "moved_us",
        "next",
        "node",
        "probe_sent_us",
        "probes_empty",
        "state",
        "waits",
    )

    def __init__(self, node: str, next_index: int, now: int) -> None:
        self.node = node
        self.waits = False
        self.match = 0
        self.arrived = 0
        self.fetched = 0
        self.next = next_index
        self.state: State = PROBE
        self.contact_us = now
        self.moved_us = now
        self.commit_sent = 0
        self.probe_sent_us: int | None = None
        self._inflight: deque[_Sent] = deque()
        self.inflight_bytes = 0
        self._window_size = FIRST_WINDOW
        self.probes_empty = False
        self._round_index = next_index - 1
        self._round_began_us = now
        self._timely_rounds = 0

    def check_pace(self, commit: int, limit_us: int, now: int) -> None:
        """Count the consecutive rounds that took at most `limit_us`. In a round, the follower stores what
        was committed when the round began (thesis §4.2.1)."""
        if self.match >= self._round_index:
            self._timely_rounds += 1
        elif now - self._round_began_us >= limit_us:
            self._timely_rounds = 0
        else:
            return
        self._round_index, self._round_began_us = commit, now

    @property
    def keeps_pace(self) -> bool:
        """Whether the follower's lag is bounded in time. While appends continue, a follower outside the
        fastest majority never has all committed entries."""
        return self.state == REPLICATE and self._timely_rounds >= PACE_ROUNDS

    def may_send(self, messages_max: int, bytes_max: int) -> bool:
        """Whether the window allows another message."""
        if self.waits:
            return False
        if self.state == PROBE:
            return self.probe_sent_us is None
        count = len(self._inflight)
        return count < self._window_size and count < messages_max and self.inflight_bytes < bytes_max

    def sent(self, last_index: int, size: int, now: int) -> None:
        """Record that entries up to `last_index` (`size` bytes), or a probe, were sent."""
        if self.state == PROBE:
            self.probe_sent_us = now
            self.inflight_bytes = size  # one entry may be megabytes, which take time to send
            return
        if last_index >= self.next:
            self.next = last_index + 1
            self._inflight.append(_Sent(last_index, size, now))
            self.inflight_bytes += size

    def accepted(self, index: int, now: int) -> bool:
        """The follower has everything up to `index`. True if `match` advanced. A stale acknowledgement from
        before our last probe does not end the probe (rule 34)."""
        while self._inflight and self._inflight[0].last_index <= index:
            self.inflight_bytes -= self._inflight.popleft().size
            self._window_size += 1
        advanced = index > self.match
        if advanced:
            self.match = index
            self.moved_us = now
        if self.next <= self.match:
            self.next = self.match + 1
        if self.state == PROBE and index == self.next - 1:
            self.state = REPLICATE
            self.probes_empty = False
            self._window_size = FIRST_WINDOW
            self.probe_sent_us = None
            self.inflight_bytes = 0
        return advanced

    def refused(self, prev_index: int, next_index: int) -> bool:
        """The follower's log does not match at `prev_index`; probe from `next_index`.

        Returns False and changes nothing if the rejection is stale: it is for an append from before the
        last probe, or for entries that the follower has since acknowledged (rule 34; `MaybeDecrTo` in
        etcd-io/raft). Otherwise each stale rejection would trigger a probe, and each answered probe a
        window of appends that a reordering network gets rejected again.
        """
        if prev_index != self.next - 1 if self.state == PROBE else not self.match < prev_index < self.next:
            return False
        if prev_index <= self.match:  # it has lost entries that it acknowledged (rule 51)
            self.match = self.arrived = 0
        self.probe()
        self.probes_empty = False
        self.next = max(self.match + 1, min(next_index, self.next))
        return True

    def probe(self) -> None:
        """Stop waiting for the messages in flight, and ask whether the follower has them."""
        if self.silent_since() is not None:
            self.probes_empty = True
        self._timely_rounds = 0
        self.state = PROBE
        self.probe_sent_us = None
        self._inflight.clear()
        self.inflight_bytes = 0

    def discount_pause(self, gap: int, now: int) -> None:
        """This process was paused for `gap`: do not count that time as the follower's silence (rule 26). No
        timestamp moves past `now`."""
        self.contact_us = min(now, self.contact_us + gap)
        self.moved_us = min(now, self.moved_us + gap)
        if self.probe_sent_us is not None:
            self.probe_sent_us = min(now, self.probe_sent_us + gap)
        self._inflight = deque(
            [_Sent(sent.last_index, sent.size, min(now, sent.at_us + gap)) for sent in self._inflight]
        )

    def silent_since(self) -> int | None:
        """Since when none of the messages in flight has arrived; None if there are none. A full window can
        take long to arrive."""
        if self.state == PROBE:
            return self.probe_sent_us
        return max(self._inflight[0].at_us, self.moved_us) if self._inflight else None


class SendBudget:
    """The send budget of one node. Sizes are charged after sending, so the balance can become negative;
    senders then wait until it recovers.

    A follower may lag by gigabytes in sixteen groups at once, and the work of one loop iteration delays
    everything else: heartbeats, votes, other appends. Each iteration therefore has one budget for all
    groups (rule 37), and the rest is sent in later iterations. Catch-up from disk also has a rate limit,
    because it shares the disk with new writes, unless it is urgent (rule 23).

    The core sees only the time, not loop iterations. It refills the budget after `SLICE_US`, which is
    shorter than any iteration that exhausts the budget.
    """

    def __init__(self, disk_bytes_per_s: int, now: int) -> None:
        self._disk_bytes_per_s = disk_bytes_per_s
        self._level = self._level_max = max(1, disk_bytes_per_s * BURST_US // 1_000_000)
        self._filled = now
        self._slice_began = now
        self._slice_bytes = 0
        self._slice_disk_bytes = 0

    def set_rate(self, disk_bytes_per_s: int) -> None:
        """Change the rate limit of catch-up from disk."""
        self._disk_bytes_per_s = disk_bytes_per_s
        self._level_max = max(1, disk_bytes_per_s * BURST_US // 1_000_000)
        self._level = min(self._level, self._level_max)

    def opens_at(self, now: int, *, from_disk: bool, is_urgent: bool = False) -> int:
        """The earliest time at which entries may be sent; `now` if they may be sent immediately."""
        if now - self._slice_began >= SLICE_US:
            self._slice_began, self._slice_bytes, self._slice_disk_bytes = now, 0, 0
        if self._slice_bytes >= SLICE_BYTES_MAX:
            return self._slice_began + SLICE_US
        if not from_disk:
            return now
        if self._slice_disk_bytes >= SLICE_DISK_BYTES_MAX:
            return self._slice_began + SLICE_US
        dripped = (now - self._filled) * self._disk_bytes_per_s // 1_000_000
        if dripped:
            self._level = min(self._level_max, self._level + dripped)
            self._filled = now
        if self._level > 0 or is_urgent:
            return now
        return now + 1 + -self._level * 1_000_000 // self._disk_bytes_per_s

    def sent(self, size: int, *, from_disk: bool, is_urgent: bool = False) -> None:
        """Charge `size` bytes of entries."""
        self._slice_bytes += size
        if from_disk:
            self._slice_disk_bytes += size
            self._level -= 0 if is_urgent else size
