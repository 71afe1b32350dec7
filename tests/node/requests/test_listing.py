"""Listing a partition's streams, with statistics: committed data only, one bounded page at a time."""

from typing import Any

import pytest

from allsource.cluster.protocol.requests import ListStreams, ReadStats, StatsPage, StreamsPage
from allsource.storage.model.answers import StreamInfo
from allsource.storage.reading import answers as module
from tests.node.requests.read_path import Log


@pytest.fixture
def log() -> Log:
    log = Log()
    log.append(("b", 2))
    log.append(("a", 1), ("ab", 3))
    log.append(("b", 1), ("é", 1))
    return log


def page(log: Log, bound: int, **asked: Any) -> StreamsPage:
    found = log.pages.answer(ListStreams(0, **asked), 0, bound)
    assert isinstance(found, StreamsPage)
    return found


def stats(log: Log, bound: int, after: str = "") -> StatsPage:
    found = log.pages.answer(ReadStats(0, after), 0, bound)
    assert isinstance(found, StatsPage)
    return found


def names(found: StreamsPage) -> list[str]:
    return [info.stream for info in found.streams]


def test_streams_come_in_the_order_of_their_names(log: Log) -> None:
    found = page(log, 3)
    assert found.streams == (
        StreamInfo("a", 0, 1, 2000, 2000),
        StreamInfo("ab", 0, 3, 2000, 2000),
        StreamInfo("b", 0, 3, 1000, 3000),
        StreamInfo("é", 0, 1, 3000, 3000),
    )
    assert found.next_after == ""
    assert names(page(log, 3, prefix="a")) == ["a", "ab"]
    assert names(page(log, 3, prefix="a", after="a")) == ["ab"]


def test_a_listing_is_paginated(log: Log) -> None:
    found = page(log, 3, limit=2)
    assert (names(found), found.next_after) == (["a", "ab"], "ab")
    found = page(log, 3, limit=3, after="ab")
    assert (names(found), found.next_after) == (["b", "é"], "")


def test_what_is_not_committed_is_not_shown(log: Log) -> None:
    assert page(log, 0).streams == ()
    assert page(log, 1).streams == (StreamInfo("b", 0, 2, 1000, 1000),)
    assert page(log, 2).streams[-1] == StreamInfo("b", 0, 2, 1000, 1000)
    found = page(log, 1, limit=2)
    assert (names(found), found.next_after) == ([], "ab"), "an empty page leads on"
    assert stats(log, 1) == StatsPage(0, 1, 2, 2, 1000, 1000, "")


def test_statistics_cover_one_page(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    assert stats(log, 3) == StatsPage(0, 4, 8, 3, 2000, 3000, "")
    monkeypatch.setattr(module, "STREAMS_MAX", 2)
    assert stats(log, 3) == StatsPage(0, 2, 4, 3, 2000, 2000, "ab")
    assert stats(log, 3, "ab") == StatsPage(0, 2, 4, 3, 3000, 3000, "é")
    assert stats(log, 3, "é") == StatsPage(0, 0, 0, 0, 0, 0, "")
    assert names(page(log, 3, limit=1000)) == ["a", "ab"], "whatever is asked for"
