"""A subscription's spans never pass a selected event silently, however far scavenging has come."""

import pytest

from allsource.cluster.protocol.subscriptions import read_of, span_of
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.notices import Notice, is_record
from allsource.storage.model.partition import tag_of
from allsource.storage.model.subscriptions import Selection, Track
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import ALWAYS, STREAMS, TAG, Writer
from tests.support.pages import pages_of


def spans_of(writer, track, selection):
    pages, first = pages_of(writer.storage), 1
    while True:
        page = pages.answer(read_of(track, first, selection, writer.random.randint(1, 4)), P, writer.last)
        span = span_of(page, page.events(), first, selection)
        span.check(track, first, selection)
        yield span
        if span.reaches_the_end:
            return
        first = span.next


def is_on(track, event):
    return track.name in ("", event.stream if track.kind == "stream" else tag_of(event.stream))


def check_spans(writer, written, track, selection):
    live = {event.position for event in writer.data.values()}
    selected = [event for event in written.values() if is_on(track, event) and selection.matches(event)]
    for span in spans_of(writer, track, selection):
        covered = [event for event in selected if span.first <= track.number_of(event) < span.next]
        found = [event.position for event in span.events if not is_record(event)]
        assert found == sorted(event.position for event in covered if event.position in live)
        assert span.deleted >= len(covered) - len(found)


def newest_notices(writer, prefix):
    spans = spans_of(writer, Track("partition", P), Selection(prefix=prefix, notices=True))
    notices = [Notice.of(event) for span in spans for event in span.events]
    return {notice.stream: notice for notice in notices if notice}


@pytest.mark.parametrize("seed", range(4))
def test_spans_count_every_selected_event_that_was_deleted(seed):
    writer, written = Writer(MemoryStorage(partition_count=PARTITIONS), seed), {}
    for _ in range(5):
        for _ in range(15):
            writer.act()
            written |= {event.position: event for event in writer.data.values()}
        types = (next(iter(written.values())).type,)
        tracks = [Track("partition", P), Track("tag", P, TAG)]
        tracks += [Track("stream", P, name) for name in {event.stream for event in written.values()}]
        notices = newest_notices(writer, "")
        for steps in (0, writer.random.randrange(30), None):
            writer.scavenge(writer.random.choice((ALWAYS, writer.last // 2)), steps)
            for track in tracks:
                check_spans(writer, written, track, Selection())
                check_spans(writer, written, track, Selection(types=types))
            for prefix in STREAMS:
                check_spans(writer, written, tracks[0], Selection(prefix=prefix))
                expected = {name: one for name, one in notices.items() if name.startswith(prefix)}
                assert newest_notices(writer, prefix) == expected
    assert len(writer.data) < len(written)
