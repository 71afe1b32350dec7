"""The fair queue serves users round-robin, puts idle users first, and starves no one."""

from allsource.cluster.budgets.time_slices import FairQueue


def taken(queue: FairQueue[str], most: int = 100) -> list[str]:
    return [queue.take()[0] for _ in range(min(len(queue), most))]


def test_users_are_served_round_robin_and_each_in_order() -> None:
    queue: FairQueue[str] = FairQueue()
    for worker in ("a1", "a2", "a3", "b1", "b2", "c1"):
        queue.add(worker, worker[0])
        queue.add(worker, worker[0])  # a worker is added for each request
    assert len(queue) == 6
    assert taken(queue) == ["a1", "b1", "c1", "a2", "b2", "a3"]
    assert not queue


def test_idle_users_go_before_busy_ones() -> None:
    queue: FairQueue[str] = FairQueue()
    for number in range(10):
        queue.add(f"flood{number}", "greedy")
    assert taken(queue, 3) == ["flood0", "flood1", "flood2"]
    queue.add("little", "modest")
    assert taken(queue, 2) == ["little", "flood3"]


def test_no_user_goes_first_twice_while_others_wait() -> None:
    """Otherwise many light users could starve a heavy one."""
    queue: FairQueue[str] = FairQueue()
    queue.add("patient", "greedy")
    queue.take()
    queue.add("patient", "greedy")
    done = []
    for _ in range(3):
        queue.add("little", "modest")
        done += taken(queue, 1)
    assert done == ["little", "patient", "little"]


def test_the_state_of_idle_users_is_dropped() -> None:
    queue: FairQueue[str] = FairQueue()
    for number in range(100):
        queue.add("once", f"user {number}")
    assert taken(queue) == ["once"] * 100
    for _ in range(3):
        queue.add("again", "user 7")
        assert taken(queue) == ["again"]
    assert len(queue._workers) < 100
