"""A follower that lags in all groups, on a link that is slower than the leader's disk."""

import os
from collections import deque

import pytest

from allsource.cluster.consensus.messages import (
    Append,
    AppendReply,
    Echo,
    EchoReply,
    GroupStatus,
    Heartbeat,
    Message,
    Ready,
    size_of,
)
from tests.storage.logs import part
from tests.support.flow import Node

pytestmark = pytest.mark.long

GROUPS, ENTRIES, SIZE = 16, 250, 32_000
STEP_US = 1_000
BYTES_PER_STEP = 12_000
"""100 megabits a second."""


class Line:
    """The queue of messages from a to c. Node b is up to date and replies immediately."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.last = dict.fromkeys(range(GROUPS), 1)
        """c's last index in each group."""
        self.waiting: deque[tuple[Message, int]] = deque()
        self.size = self.most = self.carried = self._credit = self._beats = 0

    def carry_out(self, ready: Ready) -> list[Append]:
        core, now = self.node.core, self.node.now
        self.node.disk.write(ready.writes)
        if ready.number:
            core.persisted(ready.number, now)
        answers = [answer for message in ready.send.get("b", ()) if (answer := _taken(message))]
        core.receive("b", answers, now)
        for message in ready.send.get("c", ()):
            size = size_of(message) + (sum(map(len, message.records)) if isinstance(message, Append) else 0)
            self.waiting.append((message, size))
            self.size += size
        self.most = max(self.most, self.size)
        return []

    def step(self) -> None:
        """A millisecond passes."""
        core = self.node.core
        self.node.now += STEP_US
        self._credit = self._credit + BYTES_PER_STEP if self.waiting else 0
        answers: list[Message] = []
        while self.waiting and self._credit >= self.waiting[0][1]:
            message, size = self.waiting.popleft()
            self._credit -= size
            self.size -= size
            self.carried += size
            if (answer := _taken(message)) is None:
                continue
            if isinstance(answer, AppendReply):
                self.last[answer.partition] = max(self.last[answer.partition], answer.index)
            answers.append(answer)
        core.receive("c", answers, self.node.now)
        if self.node.now % (50 * STEP_US) == 0:
            self._beats += 1
            for peer in ("b", "c"):
                lines = [GroupStatus(p, group.term, "a", 0) for p, group in core.groups.items()]
                beat = Heartbeat((1 << 40) + self._beats, lines, hears=("a", "b", "c"))
                core.receive_beat(peer, beat, self.node.now)
        core.tick(self.node.now)
        self.node.turn()


def _taken(message: Message) -> Message | None:
    """The reply of a follower that has all preceding entries."""
    if isinstance(message, Echo):
        return EchoReply(message.number)
    if not isinstance(message, Append):
        return None
    last = message.prev_index + len(message.records) + len(message.entries)
    return AppendReply(message.partition, message.term, True, last, 0)


def test_nothing_is_sent_twice_and_the_queue_stays_short(monkeypatch: pytest.MonkeyPatch) -> None:
    """Entries that are queued after other groups' must not count as lost. Resending them would grow the
    queue until the connection is dropped."""
    node = Node(GROUPS, ENTRIES, os.urandom(SIZE))
    line = Line(node)
    monkeypatch.setattr(node, "_carry_out", line.carry_out)
    node.hear_that_c_has_nothing()
    while min(line.last.values()) < ENTRIES + 1:
        line.step()
    needed = GROUPS * ENTRIES * SIZE
    print(f"carried {line.carried / needed:.2f} times what was needed; {line.most >> 20} MiB waited")
    assert line.carried < 1.1 * needed
    assert line.most < 32 << 20


def test_large_entries_are_sent_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """If many partitions queued an append of megabytes at once, the connection would be dropped, redialled
    and overfilled again, forever."""
    node = Node(GROUPS, 1, b"")
    line = Line(node)
    monkeypatch.setattr(node, "_carry_out", line.carry_out)
    core, appended = node.core, part("large", 1, data=os.urandom(4 << 20))
    while min(line.last.values()) < core.groups[0].log.last_index:
        line.step()
    for again in (False, True):
        sent, line.most = line.carried, 0
        last = [core.propose(partition, [appended], node.now).index for partition in range(GROUPS)]
        node.turn()
        if again:  # messages in flight are lost with their connection
            line.waiting.clear()
            line.size = 0
            core.peer_connected("c", node.now)
        while any(line.last[partition] < index for partition, index in enumerate(last)):
            line.step()
        assert line.carried - sent < 1.1 * GROUPS * (4 << 20)
        assert line.most < 32 << 20


def test_a_large_entry_is_not_starved_by_groups_that_catch_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """A group that refills its window with each reply must not starve the others."""
    node = Node(GROUPS, 100, os.urandom(SIZE))
    line = Line(node)
    monkeypatch.setattr(node, "_carry_out", line.carry_out)
    core = node.core
    node.hear_that_c_has_nothing(but_for=0)
    core.peer_connected("c", node.now)
    for _ in range(1000):
        line.step()
    appended = part("large", core.groups[0].log.next_position, data=os.urandom(2 << 20))
    index, began = core.propose(0, [appended], node.now).index, node.now
    while line.last[0] < index:
        line.step()
    assert node.now - began < 1_500_000
    assert min(line.last.values()) < 100, "they are not done"
