"""What `import` makes of an object does not depend on how the object is written."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from allsource.cli.event_text.event_fields import fields_of
from allsource.cli.event_text.records import Splitter
from allsource.cli.transfer.inputs.events import EventReader, comparable
from allsource.client import InvalidRequest
from allsource.node.http import rawjson

TEXTS = st.text(st.characters(exclude_categories=()), max_size=4)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=8,
)


def rows_in(text: bytes) -> list:
    reader = EventReader()
    return [reader.read(each, fields_of(each)) for each in Splitter(1 << 20).feed(text, last=True)]


@given(VALUES)
def test_any_value_has_the_canonical_form_on_which_stored_ids_depend(value):
    text = json.dumps([value])
    with_digits = json.loads(text, parse_int="#".__add__, parse_float="#".__add__)
    canonical = json.dumps(with_digits, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
    assert comparable(text.encode()) == canonical.encode(errors="surrogatepass")


@given(st.lists(VALUES, max_size=3), st.sampled_from(["\r\n", " \n\n", "", "\n "]))
def test_the_white_space_between_objects_changes_no_event(values, between):
    objects = [json.dumps({"stream": "s", "type": "T", "data": value}) for value in values]
    lines = rows_in("".join([f"{each}\n" for each in objects]).encode())
    assert [row.place.line for row in lines] == list(range(1, len(values) + 1))
    assert [row.event for row in rows_in(between.join(objects).encode())] == [row.event for row in lines]


@pytest.mark.parametrize(
    "text", [rb'{"a":1,"a":1}', rb'{"a": 1, "\u0061": 2}', rb'{"\u003a": 1, "a": 1, "a": 2}']
)
def test_a_key_that_appears_twice_is_rejected(text):
    with pytest.raises(InvalidRequest, match="twice"):
        rawjson.members(text)


def test_the_keys_of_a_later_row_are_checked_too():
    row = b'{"stream":"s","type":"T","data":1%b}\n'
    with pytest.raises(InvalidRequest, match="unknown key 'other'"):
        rows_in(row % b"" + row % b"" + row % b',"other":1')
