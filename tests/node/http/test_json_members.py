"""`rawjson.members` splits an object without changing its values."""

import json

from hypothesis import given
from hypothesis import strategies as st

from allsource.node.http.rawjson import members
from tests.json_values import JSON_VALUES


@given(st.dictionaries(st.text(), JSON_VALUES), st.sampled_from([None, 2]))
def test_object_members_keep_their_original_text(value, indent):
    found = members(json.dumps(value, indent=indent).encode())
    assert {key: json.loads(text) for key, text in found.items()} == value
    assert members(b' { "n" : 1.50 , "o" : {"n":[1 ]}} ') == {"n": b"1.50", "o": b'{"n":[1 ]}'}
