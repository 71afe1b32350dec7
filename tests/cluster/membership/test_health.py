"""The states of nodes, partitions and the cluster. integration/console/test_states.py has real nodes."""

import pytest
from msgspec import to_builtins

from allsource.cli.control.status import ClusterStatus, warning_lines
from allsource.cluster.membership.health import assessed
from tests.support.status import status_of

DOWN = {"state": "down"}
OUTAGE = {"yields": True, "outage": True}
ELECTED = {3: {"owner": "n1"}}
"""The partition that n4 would lead."""


@pytest.mark.parametrize(
    ("observed", "kinds", "deadline_s", "level"),
    [
        ({}, ["up"], None, "ok"),
        ({"state": "suspect"}, ["suspect"], None, "warn"),
        (DOWN | {"reassign_in_s": 1200}, ["down"], 1200, "warn"),
        (DOWN | {"lost": True}, ["down", "lost"], None, "warn"),
        (DOWN | {"empty_disk": True, "replace_in_s": 9}, ["empty_disk"], 9, "warn"),
        (DOWN | {"membership": "joining", "incarnation": 0}, ["not_started", "joining"], None, "ok"),
        (DOWN | {"membership": "joining", "asks_to_join": True}, ["not_joined", "joining"], None, "ok"),
        (DOWN | {"disk_hangs": True}, ["down", "disk_hangs"], None, "warn"),
        ({"lost": True, "reassign_in_s": 9}, ["up", "returned"], 9, "ok"),
        ({"membership": "leaving"}, ["up", "leaving"], None, "ok"),
        ({"yields": True, "cordoned": True}, ["up", "disk_full", "cordon"], None, "warn"),
        ({"yields": True, "outage": True}, ["up", "outage"], None, "warn"),
        ({"damaged": [1]}, ["up", "damaged"], None, "warn"),
    ],
)
def test_the_state_of_a_node(observed, kinds, deadline_s, level) -> None:
    view = assessed(status_of(4, {"n4": observed, **ELECTED}))
    conditions = view.nodes[3].conditions
    assert [each.kind for each in conditions] == kinds
    assert next((each.deadline_s for each in conditions if each.deadline_s), None) == deadline_s
    assert view.health.level == level
    assert all(each.steps for each in conditions if each.fails_check)
    assert {part.availability for part in view.partitions} == {"writable"}


def test_nodes_that_a_quorum_needs_lead_nothing_and_must_be_started() -> None:
    view = assessed(status_of(4, {"n3": DOWN, "n4": DOWN, 1: {"owner": None}}))
    assert [(part.owner, part.availability) for part in view.partitions] == [
        ("n1", "writable"),
        (None, "no_quorum"),
        (None, "no_quorum"),
        (None, "no_leader"),
    ]
    assert (view.health.level, view.health.conditions[0].kind) == ("bad", "no_quorum")
    for node in view.nodes[2:]:
        (down,) = node.conditions
        assert f"allsource node --id {node.id}" in str(down.steps)
        assert "allsource cluster" not in str(down.steps), "it must be neither replaced nor removed"


@pytest.mark.parametrize(
    ("holders", "level"),
    [(["n1", "n2"], "warn"), (["n1", "n2", "removed"], "warn"), (["n1", "n2", "n4"], "ok")],
)
def test_a_copy_is_a_warning_only_while_its_partition_lacks_a_replica(holders, level) -> None:
    move = {"partition": 0, "leader": "n1", "holders": holders, "wanted": ["n1", "n2", "n3"]}
    move |= {"state": "copying", "blocked_by": "", "progress": 0, "bytes_total": 0, "bytes_left": 0}
    health = assessed(status_of(4, rebalance={"moves": [move]})).health
    assert (health.level, any(each.fails_check for each in health.conditions)) == (level, level == "warn")


def test_no_move_is_promised_without_a_quorum_and_a_receiver() -> None:
    down = DOWN | {"reassign_in_s": 1200}
    view = assessed(status_of(4, {"n3": down, "n4": down, 1: {"owner": None}}))
    assert [node.conditions[0].deadline_s for node in view.nodes[2:]] == [None, None]
    assert "move" not in str(view.nodes)


def test_a_wiped_node_that_has_stopped_is_no_remedy_for_a_lost_quorum() -> None:
    view = assessed(status_of(4, {"n3": DOWN, "n4": DOWN | {"was_empty": True}, 1: {"owner": None}}))
    advice = str(view.health.conditions[0].steps)
    assert ("--id n3" in advice, "--id n4" in advice) == (True, False)
    (down,) = view.nodes[3].conditions
    assert (down.kind, "empty" in down.label, "needed" in down.label) == ("down", True, False)
    assert "catches up" not in str(down.steps)


@pytest.mark.parametrize(
    ("n1", "n2", "availability"),
    [
        (OUTAGE, OUTAGE, "no_storage"),
        ({}, DOWN, "no_storage"),
        ({}, {}, "no_leader"),
        (DOWN, DOWN, "no_quorum"),
    ],
)
def test_no_election_is_awaited_while_a_majority_lacks_its_database(n1, n2, availability) -> None:
    leaderless = {partition: {"owner": None} for partition in range(3)}
    view = assessed(status_of(3, {"n1": n1, "n2": n2, "n3": OUTAGE, **leaderless}))
    assert {part.availability for part in view.partitions} == {availability}
    assert view.health.label == availability.replace("_", " ")
    assert ("PostgreSQL" in str(view.health.conditions)) == (availability == "no_storage")


def test_a_partition_takes_no_writes_only_if_all_its_working_replicas_lack_space() -> None:
    full = {"yields": True}
    view = assessed(status_of(4, {"n1": full, "n2": full, "n3": DOWN, 2: {"owner": "n4"}}))
    assert [part.availability for part in view.partitions] == ["no_storage", *["writable"] * 3]


@pytest.mark.parametrize(("level", "yields"), [("full", False), ("tight", True)])
def test_a_machine_and_its_nodes_agree_that_the_disk_is_full(level: str, yields: bool) -> None:
    disk = dict.fromkeys(
        ("total_bytes", "free_bytes", "reclaimable_bytes", "reserve_bytes", "stored_bytes"), 0
    )
    disk |= {"machine": "n2", "level": level, "checkpointed": False, "seconds_left": None}
    space = {"machines": [disk], "partitions": [], "down": [], "overdue": []}
    view = assessed(status_of(3, {"n2": {"yields": yields}}, space=space))
    assert (view.space.machines[0].level, view.nodes[1].conditions[1].kind) == ("full", "disk_full")


def test_a_node_that_does_not_serve_judges_only_itself() -> None:
    view = assessed(status_of(3, {"n1": {"empty_disk": True}, "n2": {"state": "suspect"}}, joined=False))
    assert [node.conditions[0].kind for node in view.nodes] == ["empty_disk", "unknown", "unknown"]
    assert {part.availability for part in view.partitions} == {"unknown"}


def test_a_command_shows_a_warning_once_if_a_condition_repeats_it() -> None:
    warning = {"kind": "empty_disk", "message": "n4 is not replaced while paused", "advice": "Resume."}
    observed = status_of(4, {"n4": DOWN | {"empty_disk": True}}, warnings=[warning], paused=True)
    status = ClusterStatus.read(to_builtins(assessed(observed)))
    assert sum(warning["message"] in line for line in warning_lines(status)) == 1
