"""The repository contract under concurrent writers. `competing_writers` describes the model."""

import pytest

from allsource import EventStreamRepository
from tests.storage.competing_writers import MANY, ONE, TASKS, THREADS, CompetingWriters, all_at_once

STREAMS = pytest.mark.parametrize("streams", [ONE, MANY], ids=["one stream", "many streams"])


class WritingContract:
    """A part of `RepositoryContract`, whose `events` fixture it uses."""

    @STREAMS
    async def test_each_version_has_one_winner_among_64_tasks(
        self, events: EventStreamRepository, streams: tuple[str, ...]
    ) -> None:
        writers = CompetingWriters(events, streams)
        await writers.by_tasks(TASKS, tries=32)
        await writers.check()

    @STREAMS
    async def test_each_version_has_one_winner_among_8_threads(
        self, events: EventStreamRepository, streams: tuple[str, ...]
    ) -> None:
        writers = CompetingWriters(events, streams)
        await writers.by_threads(THREADS, tries=32)
        await writers.check()

    @STREAMS
    async def test_of_64_claims_to_a_version_one_is_granted(
        self, events: EventStreamRepository, streams: tuple[str, ...]
    ) -> None:
        await all_at_once(events, streams, rounds=8)
