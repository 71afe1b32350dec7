"""What a leader knows of one follower, and how much it may have under way to it.

PROBE: the leader does not know where the follower's log agrees with its own, so it keeps one message
in flight. REPLICATE: it knows, and streams a window of messages and bytes ahead of the replies
(rule 21). A refusal, a new connection and silence lead back to PROBE. As in etcd/raft's
`tracker/progress.go`, whose states these are (its third, SNAPSHOT, has no use here: the log is never
compacted).

After a probe the window opens with the answers, as in TCP's slow start (RFC 5681, section 3.1). A
network that reorders has most of a wide one refused, and those refusals would lead to a probe and the
next wide one.
"""

from __future__ import annotations

from collections import deque
from typing import Final, Literal

from allsource.storage.model.structs import NativeStruct

PROBE: Final = "probe"
REPLICATE: Final = "replicate"
State = Literal["probe", "replicate"]
FIRST_WINDOW: Final = 4
"""Messages that may be under way right after a probe. Each that is answered makes room for one more."""


class _Sent(NativeStruct, frozen=True, gc=False):
    """A message with entries that has no answer yet."""

    last_index: int
    size: int
    at_us: int


class Progress:
    """One follower, a replica that `node` keeps, seen from the leader.

    `match`: highest index known to be durable there and equal. `next`: first index to send.
    `contact_us`: when it last answered in our term, or a beat of it said that it follows us (rule 11,
    CheckQuorum). `arrived`: the end of its log by its own beats, synced or not. `fetched`: the last entry
    that was read from the disk for it. `moved_us`: when it last took something in, by its answers or its
    beats. `waits`: nothing is sent to it for now. `inflight_bytes`: of entries under way to it.
    """

    __slots__ = (
        "_inflight",
        "_room",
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
        self._room = FIRST_WINDOW

    def may_send(self, messages_max: int, bytes_max: int) -> bool:
        """Whether the window has room."""
        if self.waits:
            return False
        if self.state == PROBE:
            return self.probe_sent_us is None
        count = len(self._inflight)
        return count < self._room and count < messages_max and self.inflight_bytes < bytes_max

    def sent(self, last_index: int, size: int, now: int) -> None:
        """Entries up to `last_index` (`size` bytes) went out; without entries, a probe did."""
        if self.state == PROBE:
            self.probe_sent_us = now
            self.inflight_bytes = size  # one entry may be megabytes, and needs its time
            return
        if last_index >= self.next:
            self.next = last_index + 1
            self._inflight.append(_Sent(last_index, size, now))
            self.inflight_bytes += size

    def accepted(self, index: int, now: int) -> bool:
        """The follower holds everything up to `index`. True if that is news. What it said before our last
        probe is none, and does not end the probe (rule 34)."""
        while self._inflight and self._inflight[0].last_index <= index:
            self.inflight_bytes -= self._inflight.popleft().size
            self._room += 1
        news = index > self.match
        if news:
            self.match = index
            self.moved_us = now
        if self.next <= self.match:
            self.next = self.match + 1
        if self.state == PROBE and index == self.match:
            self.state = REPLICATE
            self._room = FIRST_WINDOW
            self.probe_sent_us = None
            self.inflight_bytes = 0
            self.next = self.match + 1
        return news

    def refused(self, prev_index: int, next_index: int) -> bool:
        """The follower's log does not agree at `prev_index`; look from `next_index`.

        False if the refusal is late, of an append before the last probe or behind what it holds by now, and
        changes nothing (rule 34). Each of those would send a probe more, and each probe that is answered a
        window of appends, which a network that reorders has refused again (etcd/raft's `MaybeDecrTo`).
        """
        if prev_index != self.next - 1 if self.state == PROBE else not self.match < prev_index < self.next:
            return False
        self.probe(min(next_index, self.next))
        return True

    def probe(self, next_index: int | None = None) -> None:
        """Forget what is under way and find the agreement again."""
        self.state = PROBE
        self.probe_sent_us = None
        self._inflight.clear()
        self.inflight_bytes = 0
        if next_index is None:
            # Before the first answer `next` is our only guess of where the follower stands: keep it.
            next_index = self.match + 1 if self.match else self.next
        self.next = max(self.match + 1, next_index)

    def forgive(self, gap: int, now: int) -> None:
        """This process slept for `gap`: the silence of that time was ours (rule 26). Nothing moves into
        the future: what arrived just before we noticed was heard now."""
        self.contact_us = min(now, self.contact_us + gap)
        self.moved_us = min(now, self.moved_us + gap)
        if self.probe_sent_us is not None:
            self.probe_sent_us = min(now, self.probe_sent_us + gap)
        self._inflight = deque(
            [_Sent(sent.last_index, sent.size, min(now, sent.at_us + gap)) for sent in self._inflight]
        )

    def silent_since(self) -> int | None:
        """Since when nothing of what is under way has arrived, None if nothing is under way. A whole
        window may take long: who is slow is not silent, and must not be sent all of that again."""
        if self.state == PROBE:
            return self.probe_sent_us
        return max(self._inflight[0].at_us, self.moved_us) if self._inflight else None
