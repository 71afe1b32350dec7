"""Reading a stream again returns the same page, and costs only as much as the new events."""

from unittest import mock

from hypothesis import example, given
from hypothesis import strategies as st

from allsource.cluster.protocol.codec import encode_result
from allsource.cluster.protocol.requests import ReadStream
from allsource.config.schema import Limits
from allsource.storage.reading.answers import Pages
from allsource.storage.reading.reader import Rereads
from tests.node.requests.read_path import Log

COUNTS = (1, 1, 3, 1, 300, 1, 2)
"""The number of events in each append."""
READS = st.tuples(
    st.integers(1, len(COUNTS)),
    st.builds(
        ReadStream,
        stream=st.just("s"),
        from_version=st.sampled_from((0, 1, 2, 4, 400)),
        limit=st.sampled_from((0, 1, 2, 3, 6, 262, 1000)),
        types=st.sampled_from(((), ("T1",))),
    ),
)
"""Reads, each with the highest log index that it may see."""
WHOLE = ReadStream("s", limit=1000)


@given(st.lists(READS, min_size=2, max_size=12), st.sampled_from((10, 150, 1 << 20)))
@example([(7, WHOLE), (2, WHOLE)], 1 << 20)
@example([(7, WHOLE), (7, WHOLE._replace(limit=2))], 1 << 20)
@example([(7, WHOLE._replace(limit=3)), (7, WHOLE)], 1 << 20)
@example([(2, WHOLE), (7, WHOLE._replace(from_version=2))], 1 << 20)
@example([(2, WHOLE), (7, WHOLE)], 150)
def test_a_page_is_the_same_whatever_was_read_before(
    reads: list[tuple[int, ReadStream]], bytes_max: int
) -> None:
    limits = Limits(read_bytes_max=bytes_max)
    log = Log(limits)
    for count in COUNTS:
        log.append(("s", count), type=f"T{count}")
    for bound, read in reads:
        afresh = Pages(log.storage, log.entries, limits)
        page = afresh.read_stream(read, 0, bound)
        assert [log.pages.read_stream(read, 0, bound) for _ in range(2)] == [page] * 2  # and cached


def looked_up(log: Log, stream: str) -> list[int]:
    """The versions from which a read of the stream queries the index."""
    with mock.patch.object(log.storage, "slices", wraps=log.storage.slices) as slices:
        log.stream(log.index, stream=stream)
    return [call.args[2] for call in slices.call_args_list]


def test_only_what_is_new_is_looked_up() -> None:
    log = Log()
    log.append(("s", 1))
    assert looked_up(log, "s") == looked_up(log, "s") == [1], "what is read once is not kept"
    for version in range(2, 6):
        log.append(("s", 1))
        assert looked_up(log, "s") == [version]
        assert looked_up(log, "s") == []


def test_the_cache_is_bounded() -> None:
    log = Log()
    log.pages._rereads = Rereads(64 << 10)
    log.append(("large", 1), size=4 << 10)
    assert [looked_up(log, "large") for _ in range(3)] == [[1]] * 3
    for number in range(200):
        log.append((f"s{number}", 1))
        assert looked_up(log, f"s{number}") == looked_up(log, f"s{number}")
    assert (looked_up(log, "s199"), looked_up(log, "s0")) == ([], [1])


def test_the_entries_of_a_stream_that_is_read_once_are_not_cached() -> None:
    log = Log()
    log.append(("s", 1))
    log.stream(log.index, stream="s")
    assert log.entries.get(0, log.index) is None


def test_a_cached_page_is_encoded_once_and_like_any_other() -> None:
    log = Log()
    log.append(("s", 2))
    log.append(("s", 1))
    first, *_, cached, again = [log.stream(log.index, stream="s") for _ in range(4)]
    assert encode_result(7, cached) == encode_result(7, first)
    with mock.patch("allsource.storage.model.reads.pages.pack", side_effect=AssertionError):
        assert encode_result(7, again) == encode_result(7, first)
    assert vars(again.slices)["packed"]
