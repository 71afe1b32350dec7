"""Removes from a worker's error what it quotes of the other events of its batch.

A stored error belongs to one event: it needs `read` on that event's stream, and is erased with it. A worker
handles many events in one call, so its error may quote any of them. Quotations are found by comparing text,
which misses short and transformed values.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import groupby

from allsource.client.consuming.parking import ERROR_CHARACTERS_MAX
from allsource.storage.model.events import Event

QUOTED_MIN = 8
"""The length from which a part of a value counts as a quotation."""
PLACEHOLDER = "[event data]"


def without_data(text: str, events: Sequence[Event]) -> str:
    """The start of `text`, with a placeholder for each quotation of the events' data, metadata or labels. A
    megabyte of events takes seconds."""
    text = text[: ERROR_CHARACTERS_MAX + QUOTED_MIN]
    values = {value for event in events for value in _values_in(event)}
    known = "\0".join(values | {json.dumps(value)[1:-1] for value in values})
    quoted = set(_pieces_of(text)).intersection(_pieces_of(known))
    starts = [at for at, piece in enumerate(_pieces_of(text)) if piece in quoted]
    hidden = {at for start in starts for at in range(start, start + QUOTED_MIN)}
    runs = groupby(range(min(len(text), ERROR_CHARACTERS_MAX)), hidden.__contains__)
    return "".join(PLACEHOLDER if is_hidden else "".join(text[at] for at in run) for is_hidden, run in runs)


def _pieces_of(text: str) -> Iterator[str]:
    return (text[at : at + QUOTED_MIN] for at in range(len(text) - QUOTED_MIN + 1))


def _values_in(event: Event) -> Iterator[str]:
    """The labels, and the strings and numbers of JSON or the whole text of other bytes. Keys stay."""
    todo: list[object] = [*event.labels]
    for raw in (event.data, event.metadata):
        todo.append(raw.decode(errors="replace"))
        with suppress(ValueError, RecursionError):
            todo[-1] = json.loads(raw, parse_int=str, parse_float=str)
    while todo:
        value = todo.pop()
        if isinstance(value, str):
            yield value
        elif isinstance(value, dict | list):
            todo += value.values() if isinstance(value, dict) else value
