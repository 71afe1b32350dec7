"""The write path agrees with the pure decision, however appends are spread over loop iterations."""

from random import Random
from typing import Any

import pytest

from allsource.storage.model.errors import InvalidRequest
from tests.node.requests.write_path import P, WritePath
from tests.seeds import draw_seed
from tests.storage.decision_contract import (
    LIMITS,
    comparable,
    outcome_on_a_node,
    packed,
    steps,
)
from tests.storage.model.pure_log import PureLog


def settle(write_path: WritePath) -> None:
    """An oversized retry is handed back while its first attempt is not committed."""
    write_path.settle()
    while write_path.retried:
        write_path.batcher.submit(write_path.retried.pop())
    write_path.settle()


@pytest.mark.parametrize("seed", [None, 7, 8], ids=["drawn", "oversized-pending", "oversized-committed"])
def test_every_outcome_matches_the_pure_decision(seed: int | None) -> None:
    """This includes appends that are decided in one loop iteration, and so depend on uncommitted ones."""
    random, write_path, log = Random(seed or draw_seed()), WritePath(limits=LIMITS), PureLog(P)
    asked: list[tuple[Any, list[Any]]] = []
    for appends in steps(random, 400):
        wanted = outcome_on_a_node(log, appends)
        try:
            _, answers = write_path.ask(packed(appends))
        except InvalidRequest as error:  # as the caller's API would report it
            answers = [error]
        asked.append((wanted, answers))
        if random.random() < 0.3:
            settle(write_path)
    settle(write_path)
    for wanted, answers in asked:
        assert [comparable(answer) for answer in answers] == [wanted]
