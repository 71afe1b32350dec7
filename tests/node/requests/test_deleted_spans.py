"""A subscription's spans never pass a selected event silently, however far scavenging has come."""

import pytest

from allsource.cluster.protocol.subscriptions import read_of, span_of
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.partition import tag_of
from allsource.storage.model.reads.notices import Notice, is_record
from allsource.storage.model.reads.subscriptions import EventSource, Selection
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import ALWAYS, STREAMS, TAG, Writer
from tests.support.pages import pages_of


def spans_of(writer, source, selection):
    pages, first = pages_of(writer.storage), 1
    while True:
        page = pages.answer(read_of(source, first, selection, writer.random.randint(1, 4)), P, writer.last)
        span = span_of(page, page.events(), first, selection)
        span.check(source, first, selection)
        yield span
        if span.reaches_the_end:
            return
        first = span.next


def is_on(source, event):
    return source.name in ("", event.stream if source.kind == "stream" else tag_of(event.stream))


def check_spans(writer, written, source, selection):
    live = {event.position for event in writer.data.values()}
    selected = [event for event in written.values() if is_on(source, event) and selection.matches(event)]
    for span in spans_of(writer, source, selection):
        covered = [event for event in selected if span.first <= source.number_of(event) < span.next]
        found = [event.position for event in span.events if not is_record(event)]
        assert found == sorted(event.position for event in covered if event.position in live)
        assert span.deleted >= len(covered) - len(found)


def newest_notices(writer, prefix):
    spans = spans_of(writer, EventSource("partition", P), Selection(prefix=prefix, notices=True))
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
        sources = [EventSource("partition", P), EventSource("tag", P, TAG)]
        sources += [EventSource("stream", P, name) for name in {event.stream for event in written.values()}]
        notices = newest_notices(writer, "")
        for steps in (0, writer.random.randrange(30), None):
            writer.scavenge(writer.random.choice((ALWAYS, writer.last // 2)), steps)
            for source in sources:
                check_spans(writer, written, source, Selection())
                check_spans(writer, written, source, Selection(types=types))
            for prefix in STREAMS:
                check_spans(writer, written, sources[0], Selection(prefix=prefix))
                expected = {name: one for name, one in notices.items() if name.startswith(prefix)}
                assert newest_notices(writer, prefix) == expected
    assert len(writer.data) < len(written)
