"""Only a user who asks for more than the node can do has to wait, and never forever."""

from collections import deque
from collections.abc import Callable
from itertools import count as numbers_from

import pytest
from hypothesis import given
from hypothesis import strategies as st

from allsource.cluster.budgets.fair_share import FIRST, LEAST, MEMORY_US, WORK_US, FairShares, UserWindow
from allsource.cluster.budgets.request_inbox import Batch, Payload, RequestInbox
from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.protocol.codec import RequestItem
from allsource.cluster.protocol.requests import DescribeCluster, Pong, ReadStream, Request
from tests.support.request_inbox import Connection, frame


class Node:
    """An event loop that the test steps by hand. Each request costs it some time."""

    def __init__(self, limit: int | None = None) -> None:
        self.now_us = self.idle_us = 0
        self.soon: list[Callable[[], None]] = []
        self.limit = limit
        self.shares = FairShares(
            lambda: self.now_us, lambda: self.now_us - self.idle_us, lambda user: self.limit
        )
        self.scheduler = TimeSlices(self.soon.append, lambda: self.now_us, 10_000)
        self.begun: deque[UserConnection] = deque()

    def goes_round(self, cost_us: int = 0, idle_us: int = 0) -> int:
        """Run one loop iteration, which answers all started requests at this cost each. Returns their
        number."""
        callbacks, self.soon[:] = list(self.soon), []
        answered, self.begun = self.begun, deque()
        self.now_us += cost_us * len(answered) + idle_us
        self.idle_us += idle_us
        for callback in callbacks:
            callback()
        for asker in answered:
            asker.intake.reply(0, Pong())
            asker.intake.settle()
        return len(answered)


NUMBERS = numbers_from(1)


class UserConnection(Connection):
    """A connection of this user, or of a unique one."""

    asks: Request = ReadStream("s")

    def __init__(self, node: Node, user: str = "", requests: int = 0) -> None:
        super().__init__()
        self.node = node
        self.intake = RequestInbox(self, node.scheduler, in_flight_max=4096)
        self.intake.share = node.shares.of(user or f"user {next(NUMBERS)}")
        if requests:
            self.ask(requests)

    @property
    def share(self) -> UserWindow:
        assert self.intake.share is not None
        return self.intake.share

    def ask(self, requests: int) -> None:
        self.intake.take_frames([frame(requests)])

    def requests_in(self, payload: Payload) -> list[RequestItem]:
        return [(id_, timeout_ms, self.asks) for id_, timeout_ms, _ in super().requests_in(payload)]

    def hand_over(self, caller: RequestInbox, batch: Batch, waited_ms: int) -> None:
        super().hand_over(caller, batch, waited_ms)
        self.node.begun += [self] * len(batch)


def test_a_single_user_is_not_throttled() -> None:
    node = Node()
    greedy = UserConnection(node, requests=1000)
    assert greedy.share.in_flight == 1000


def test_a_modest_user_is_served_at_once_beside_a_flood() -> None:
    node = Node()
    modest, greedy = UserConnection(node, requests=1), UserConnection(node, requests=1000)
    assert (len(modest.handed_over), greedy.share.in_flight) == (1, FIRST)
    modest.ask(1)
    assert len(modest.handed_over) == 2


def test_describe_requests_do_not_count_as_competition() -> None:
    """Idle clients and monitoring send such requests."""
    node = Node()
    watcher = UserConnection(node)
    watcher.asks = DescribeCluster()
    watcher.ask(1)
    assert len(UserConnection(node, requests=1000).handed_over) == 1000


def test_a_user_does_not_compete_with_its_own_forwarded_requests() -> None:
    node = Node()
    here, forwarded = UserConnection(node, "orders"), UserConnection(node)
    forwarded.intake.share = node.shares.of_forwarded("orders")
    for _ in range(3):
        here.ask(1000)
        forwarded.ask(1000)
    assert (len(here.handed_over), len(forwarded.handed_over)) == (3000, 3000)
    UserConnection(node, "others", requests=1)
    here.ask(1000)
    forwarded.ask(1000)
    node.goes_round()
    assert len(forwarded.handed_over) < 4000, "both stand back for another user"


@pytest.mark.long
def test_the_window_admits_only_what_can_finish_soon() -> None:
    """The window admits few large requests, or many small ones."""
    for cost_us, expected in ((WORK_US, LEAST), (WORK_US // 100, 100)):
        node = Node()
        UserConnection(node, requests=1)
        UserConnection(node, requests=100_000)
        turns = [node.goes_round(cost_us) for _ in range(400)][200:]
        assert expected * 0.9 <= max(turns) <= max(LEAST, expected * 1.1)


def test_small_bursts_of_large_requests_are_throttled_too() -> None:
    """32 appends of 500 events fit in the initial window. Their cost must still be measured, or each such
    burst delays everyone else."""
    node = Node()
    UserConnection(node, requests=1)
    greedy = UserConnection(node)
    for _ in range(50):
        greedy.ask(FIRST // 2)
        while node.goes_round(2 * WORK_US):
            pass
    greedy.ask(FIRST // 2)
    assert greedy.share.in_flight == LEAST


def test_no_request_waits_on_a_nearly_idle_node() -> None:
    """The loop's background work must not count as the cost of a few requests, which would serialize
    bursts."""
    node = Node()
    for _ in range(3000):
        UserConnection(node, requests=1)
        node.goes_round(WORK_US, idle_us=100_000)
    assert len(UserConnection(node, requests=FIRST // 2).handed_over) == FIRST // 2


@pytest.mark.long
def test_the_window_grows_when_requests_wait_for_the_disk() -> None:
    most = []
    for idle_us in (0, 20_000):
        node = Node()
        UserConnection(node, requests=1)
        UserConnection(node, requests=100_000)
        most.append(max([node.goes_round(50, idle_us) for _ in range(100)][50:]))
    assert most[1] > 1.5 * most[0]


def test_a_user_is_not_throttled_once_the_others_have_been_idle_for_long() -> None:
    node = Node()
    UserConnection(node, requests=1)
    greedy = UserConnection(node, requests=5000)
    node.goes_round()
    node.now_us += MEMORY_US
    for _ in range(3):
        node.goes_round()
    assert len(greedy.handed_over) == 5000


def test_a_throttled_connection_resumes_beside_ones_admitted_after_competition_ended() -> None:
    node = Node()
    UserConnection(node, requests=1)
    block_calls = UserConnection(node, "greedy", requests=1000)
    node.now_us += MEMORY_US
    late = UserConnection(node, "greedy", requests=2 * FIRST)
    node.goes_round()
    assert node.begun.count(late) == 2 * FIRST
    node.begun = deque(one for one in node.begun if one is not late)  # they stay in flight
    for _ in range(3):
        node.goes_round()
    assert len(block_calls.handed_over) == 1000


def test_many_connections_of_one_user_have_one_share() -> None:
    node = Node()
    UserConnection(node, requests=1)
    crowd = [UserConnection(node, "greedy", requests=10) for _ in range(100)]
    assert sum(len(one.handed_over) for one in crowd) == FIRST
    for _ in range(100):
        node.goes_round()
    assert [len(one.handed_over) for one in crowd] == [10] * 100


def test_a_per_user_limit_applies_without_competition_and_follows_the_file() -> None:
    node = Node(limit=3)
    user = UserConnection(node, "orders", requests=20)
    assert user.share.in_flight == 3
    node.limit = None
    node.shares.reload_limits()
    node.goes_round()
    assert len(user.handed_over) == 20


def test_a_closed_connection_releases_its_slots() -> None:
    node = Node(limit=3)
    first, second = UserConnection(node, "orders", requests=5), UserConnection(node, "orders", requests=5)
    assert len(first.handed_over) == 3
    assert not second.handed_over
    first.closing = True
    first.intake.forget()
    assert len(second.handed_over) == 3


@given(
    st.lists(
        st.tuples(
            st.integers(0, 5), st.sampled_from(("ask", "deaf", "hears", "end", "round")), st.integers(1, 40)
        ),
        max_size=60,
    )
)
def test_no_connection_starves_in_random_schedules(acts: list[tuple[int, str, int]]) -> None:
    """Connections of three users send requests, pause and resume reading, and close. The remaining ones are
    served."""
    node = Node(limit=5)
    askers = [UserConnection(node, f"user-{n % 3}") for n in range(6)]
    asked = [0] * 6
    for number, act, count in acts:
        asker = askers[number]
        if act == "ask" and asker.reads and not asker.closing:
            asked[number] += count
            asker.ask(count)
        elif act == "deaf":
            asker.takes_answers = False
        elif act == "hears":
            asker.takes_answers = True
            asker.intake.go_on()
        elif act == "end" and not asker.closing:
            asker.closing = True
            node.begun = deque(one for one in node.begun if one is not asker)
            asker.intake.forget()
        else:
            node.goes_round(10)
        assert all(one.intake.in_flight >= 0 for one in askers if not one.closing)
    for asker in askers:
        asker.takes_answers = True
        asker.intake.go_on()
    for _ in range(300):
        node.goes_round(10)
    for asker, count in zip(askers, asked, strict=True):
        assert asker.closing or len(asker.handed_over) == count
