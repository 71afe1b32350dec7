"""Events and cursors that are rendered together equal those that are rendered one by one."""

from random import Random

import pytest

from allsource.node.http.responses import event_json, events_json
from allsource.node.http.subscriptions.transports import ServerSentEvents, WebSocket
from allsource.storage.model.events import BINARY, JSON, Event
from allsource.storage.model.history import FOUNDED, Fork, Lineage
from allsource.storage.model.reads.subscriptions import EventSource, Selection, write_cursor, write_cursors

TEXTS = ["a", "Größe 😀", 'a"b\\c/', "\x00\x08\x0c\x1f\x7f\x85\u2028", "\r\n\t"]
VALUES = [b"null", b"1e999", b' {"a" : 1,"a":2} ', b"[\r1]", b"[\n1]", '"é\\n"'.encode(), b"9" * 99]
NOT_PLAIN = [b"", b"{", b"NaN", b'"\xff"', b'"\\ud800"', b"1 2", b"[" * 50_000]


def drawn_event(random: Random, odds: float) -> Event:
    def value() -> bytes:
        return random.choice(NOT_PLAIN if random.random() < odds else VALUES)

    def number() -> int:
        return random.getrandbits(random.choice([1, 8, 63]))

    tag = random.choice(["", "", f"{{{random.choice(TEXTS)}}}"])
    event = Event(
        *(random.choice(TEXTS) + tag, number(), random.randrange(32), number()),
        random.choice([0, 10**15, random.getrandbits(55)]),
        *(random.randbytes(16), random.choice(TEXTS), value(), random.choice([b"", value()])),
        BINARY if random.random() < odds else JSON,
        number() if tag else 0,
    )
    return event.with_labels(random.sample(TEXTS, random.choice([0, 0, 0, 1, 2])))


@pytest.mark.parametrize("seed", range(3))
def test_events_are_rendered_as_each_alone(seed: int) -> None:
    random = Random(seed)
    for _ in range(300):
        odds = random.choice([0, 0, 0.05])
        events = [drawn_event(random, odds) for _ in range(random.randrange(9))]
        texts, cursors = list(map(event_json, events)), [f"c{at}" for at in range(len(events))]
        assert events_json(events) == texts
        pairs = list(zip(cursors, map(bytes.decode, texts), strict=True))
        lines = "".join(
            f"event: event\nid: {c}\ndata: {t.translate({10: 32, 13: 32})}\n\n" for c, t in pairs
        )
        assert ServerSentEvents().text_of(events, cursors) == lines.encode()
        messages = [f'{{"kind":"event","cursor":"{c}","data":{t}}}' for c, t in pairs]
        assert WebSocket(None).text_of(events, cursors) == messages


def drawn_lineages(random: Random, cursor: dict[EventSource, int]) -> dict[EventSource, Lineage] | None:
    """Unknown, original, founded, or with forks near the cursor."""
    if random.random() < 0.1:
        return None
    founding = random.choice([(), (Fork(0, 77, FOUNDED),)])
    most = random.choice([0, 0, 1, 3])
    lineages: dict[EventSource, Lineage] = {}
    for source, following in cursor.items():
        afters = [max(0, following + random.randint(-3, 12)) for _ in range(random.randint(0, most))]
        if lineage := (*founding, *(Fork(after, 100 + at) for at, after in enumerate(afters))):
            lineages[source] = lineage
    return lineages


@pytest.mark.parametrize("seed", range(3))
def test_cursors_are_written_as_each_alone(seed: int) -> None:
    random = Random(seed)
    selections = [Selection(), Selection(), Selection("s"), Selection(tag="t"), Selection(partition=1)]
    for _ in range(500):
        sources = random.choice(selections).sources(random.choice([2, 3, 20]))
        first = {source: random.choice([1, 1, 120, 250, 65_530, 2**32 - 4]) for source in sources}
        lineages, cursor, events, expected = drawn_lineages(random, first), dict(first), [], []
        for source in random.choices(sources, k=random.randrange(20)):
            number = cursor[source] + random.choice([0, 0, 3])
            field = {"partition": "position", "stream": "version", "tag": "tag_number"}[source.kind]
            event = Event("s", 0, source.partition, 0, 0, bytes(16), "T", b"1", b"", JSON)
            events.append(event._replace(**{field: number}))
            cursor[source] = number + 1
            expected.append(write_cursor(cursor, lineages))
        assert write_cursors(first, lineages, events) == (expected, cursor)
