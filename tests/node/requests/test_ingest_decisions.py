"""The write path agrees with the pure decision, however appends are spread over loop iterations."""

from __future__ import annotations

from random import Random
from typing import Any

from allsource.storage.model.errors import InvalidRequest
from tests.node.requests.write_path import P, WritePath
from tests.storage.decision_contract import LIMITS, comparable, drawn_seed, expected_outcome, packed, steps
from tests.storage.model.pure_log import PureLog


def test_every_outcome_matches_the_pure_decision() -> None:
    """This includes appends that are decided in one loop iteration, and so depend on uncommitted ones."""
    random, write_path, log = Random(drawn_seed()), WritePath(limits=LIMITS), PureLog(P)
    asked: list[tuple[Any, list[Any]]] = []
    for appends in steps(random, 400):
        wanted = expected_outcome(log, appends)
        try:
            _, answers = write_path.ask(packed(appends))
        except InvalidRequest as error:  # as the caller's API would report it
            answers = [error]
        asked.append((wanted, answers))
        if random.random() < 0.3:
            write_path.settle()
    write_path.settle()
    for wanted, answers in asked:
        assert [comparable(answer) for answer in answers] == [wanted]
