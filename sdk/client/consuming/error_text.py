"""Removes event data from a handler's error before a group stores it.

Errors often quote their event, and a group's streams cannot be erased. Quotations are found by comparing
text, so short values and values that the handler has transformed stay.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby

from allsource.client.consuming.parking import ERROR_CHARACTERS_MAX
from allsource.storage.model.events import Event

QUOTED_MIN = 8
"""The length from which a part of a value counts as a quotation."""
PLACEHOLDER = "[event data]"


def without_data(text: str, event: Event) -> str:
    """The start of `text`, with a placeholder for each quotation of the event's data or metadata."""
    text = text[: ERROR_CHARACTERS_MAX + QUOTED_MIN]
    values = {value for raw in (event.data, event.metadata) for value in _values_in(raw)}
    known = "\0".join({form for value in values for form in _forms_of(value) if len(form) >= QUOTED_MIN})
    is_quoted = [False] * len(text)
    for at in range(len(text) - QUOTED_MIN + 1):
        if text[at : at + QUOTED_MIN] in known:
            is_quoted[at : at + QUOTED_MIN] = [True] * QUOTED_MIN
    runs = groupby(range(min(len(text), ERROR_CHARACTERS_MAX)), is_quoted.__getitem__)
    return "".join(PLACEHOLDER if quoted else "".join(text[at] for at in run) for quoted, run in runs)


def _values_in(raw: bytes) -> Iterator[str]:
    """The strings and numbers of JSON, or the whole text of other bytes. Keys name fields, so they stay."""
    todo: list[object] = [raw.decode(errors="surrogateescape")]
    with suppress(ValueError, RecursionError):
        todo = [json.loads(raw, parse_int=str, parse_float=str)]
    while todo:
        value = todo.pop()
        if isinstance(value, str):
            yield value
        elif isinstance(value, dict | list):
            todo += value.values() if isinstance(value, dict) else value


def _forms_of(value: str) -> set[str]:
    """A value as text, JSON and bytes print it, and as the `repr` of an error then escapes those."""
    forms = {value, repr(value)[1:-1], json.dumps(value)[1:-1]}
    with suppress(UnicodeEncodeError):
        forms.add(repr(value.encode(errors="surrogateescape"))[2:-1])
    return forms | {repr(form)[1:-1] for form in forms}
