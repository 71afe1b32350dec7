"""Retries of an append whose outcome is unknown."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from allsource.eventsourcing import sequences
from allsource.eventsourcing.library import IntegrityError
from allsource.eventsourcing.sequences import append_idempotently
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.errors import NoOwner, OutcomeUnknown, WrongExpectedVersion

DONE = AppendResult(0, 1, 1, 1, (), False)
AGAIN = DONE._replace(duplicate=True)
UNKNOWN = OutcomeUnknown("who knows")


@pytest.fixture(autouse=True)
def _at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sequences, "PAUSES_S", (0, 0, 0))


def answering(*answers: Any) -> tuple[Callable[[], Awaitable[AppendResult]], list[Any]]:
    """Return a fake append that produces these outcomes in order, and the list of unused outcomes."""
    left = list(answers)

    async def append() -> AppendResult:
        answer = left.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    return append, left


@pytest.mark.parametrize(
    ("outcomes", "answer"),
    [
        ([DONE], DONE),
        ([UNKNOWN, AGAIN], AGAIN),  # an earlier attempt succeeded
        ([UNKNOWN, DONE], DONE),
        ([UNKNOWN, NoOwner("nobody"), UNKNOWN, AGAIN], AGAIN),
    ],
)
async def test_an_append_is_retried_until_its_outcome_is_known(
    outcomes: list[Any], answer: AppendResult
) -> None:
    append, left = answering(*outcomes)
    assert await append_idempotently(append) == answer
    assert left == []


@pytest.mark.parametrize(
    ("outcomes", "error"),
    [
        ([AGAIN], IntegrityError),  # stored, but not by these calls
        ([NoOwner("nobody"), DONE], NoOwner),  # nothing was stored: the caller may decide again
        ([UNKNOWN, WrongExpectedVersion("a", 1, 2), DONE], WrongExpectedVersion),
        ([UNKNOWN] * 4 + [DONE], OutcomeUnknown),
        ([UNKNOWN] + [NoOwner("nobody")] * 3 + [DONE], OutcomeUnknown),  # the first call is still unknown
    ],
)
async def test_each_sequence_of_outcomes_raises_the_right_error(
    outcomes: list[Any], error: type[Exception]
) -> None:
    append, left = answering(*outcomes)
    with pytest.raises(error):
        await append_idempotently(append)
    assert len(left) <= 1
