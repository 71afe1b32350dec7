"""Examines the timer records of many streams without blocking the event loop.

A stream's record can have a quarter of a megabyte, so the work for an append to many streams is interrupted
in two ways:

* A *step* reads about `STEP_BYTES`, and then raises `StepEnds`. Other appends may change the log before the
  next step, which therefore checks that each cached answer is still current.
* A *pause* is a `yield` within a step. The caller may do other work meanwhile, but must not change the log.
"""

from collections.abc import Callable, Generator, Iterable
from typing import Any

from allsource.storage.model.log import MarkAt
from allsource.storage.model.timer_state.timer_records import TimerLog, stream_mark

STEP_BYTES = 512 << 10
"""A step ends after it has read this much of the records."""


type Pausing[Found] = Generator[None, None, Found]
"""A generator that pauses after each stream, and returns its result."""


def finished[Found](work: Pausing[Found]) -> Found:
    """Do the work without a pause, and return its result."""
    try:
        while True:
            next(work)
    except StopIteration as done:
        result: Found = done.value
        return result


class StepEnds(Exception):
    """The decision must be repeated with the same `TimerScan`, after other work has run."""


class TimerScan:
    """Caches the answers of one append's earlier steps. Discard it when the leader changes, because the
    new leader may write other records at the same log indexes."""

    def __init__(self) -> None:
        self._found: dict[tuple[object, str], tuple[MarkAt | None, Any]] = {}
        """By question and stream: the mark that pointed to the stream's timer record, and the answer."""
        self._derived: dict[str, Any] = {}

    def once[Found](self, name: str, derive: Callable[[], Found]) -> Found:
        """A value that depends only on the request, and is too costly to derive in each step."""
        if name not in self._derived:
            self._derived[name] = derive()
        value: Found = self._derived[name]
        return value

    def examine[Found](
        self, question: object, streams: Iterable[str], log: TimerLog, answer: Callable[[str], Found]
    ) -> Pausing[dict[str, Found]]:
        """Call `answer` for each stream, and return the results by stream. Raises `StepEnds`.

        `question` is the cache key for `answer`, which must depend only on the stream's timer record. A
        result from an earlier step is reused if the stream's mark still points to the same record.
        """
        # `log.timer_bytes` is a running total of the bytes of timer records read.
        streams, bytes_limit = list(streams), log.timer_bytes + STEP_BYTES
        answers: dict[str, Found] = {}
        for stream in streams:
            if (question, stream) in self._found:
                continue
            if log.timer_bytes > bytes_limit:
                # Keep this step's answers for the next step.
                for name, found in answers.items():
                    self._found[question, name] = log.mark(stream_mark(name)), found
                    yield
                raise StepEnds
            answers[stream] = answer(stream)
            yield
        for stream in streams:
            if stream not in answers:  # an earlier step has answered
                mark, found = self._found[question, stream]
                answers[stream] = found if mark == log.mark(stream_mark(stream)) else answer(stream)
                yield
        return {stream: answers[stream] for stream in streams}
