"""Reformatting JSON text (one line, ASCII) preserves its value."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from allsource.storage.model.json_text import check_json, in_ascii, is_json, one_line
from tests.json_values import JSON_VALUES


@given(JSON_VALUES, st.sampled_from([None, 1, "\t"]), st.booleans())
def test_one_line_and_ascii_forms_keep_the_value(
    value: object, indent: int | str | None, ascii: bool
) -> None:
    text = json.dumps(value, indent=indent, ensure_ascii=ascii)
    line = one_line(text.encode())
    assert "\n" not in line
    assert in_ascii(line).isascii()
    assert in_ascii(line).isprintable()
    assert json.loads(in_ascii(line)) == value


def test_the_ascii_form_keeps_the_escapes_that_the_text_has() -> None:
    assert in_ascii('["é\\\\\\"\\u00E9\\n\x7f🙂"]') == r'["\u00e9\\\"\u00E9\n\u007f\ud83d\ude42"]'


@pytest.mark.parametrize("raw", [b"", b"{", b"NaN", b'"\xff"', b"1 2", b'"\n"'])
def test_other_bytes_have_no_line(raw: bytes) -> None:
    assert one_line(raw) is None


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (
            '{\n  "a b": 123456789012345678901234567890.1234,\r\n\t"c": [ ]}',
            '{"a b":123456789012345678901234567890.1234,"c":[]}',
        ),
        ('" \\" \\\\ "', '" \\" \\\\ "'),
        ('[ "\\ud800 " ]', '["\\ud800 "]'),
        ('[-0, 1E+999, 1.50, "\\u00E9\\/"]', '[-0,1E+999,1.50,"\\u00E9\\/"]'),
    ],
)
def test_on_one_line(text: str, line: str) -> None:
    assert one_line(text.encode()) == line


@pytest.mark.parametrize(
    "raw",
    [
        *(b"1", b' {"a": "\\ud800"} ', '"é"'.encode(), b"1e999"),
        pytest.param(b"9" * 5000, id="long"),
        pytest.param(b'"' + b"\\ud800" * 20_000 + b'"', id="many lone surrogates"),
        b'["\\\\ud", "\\uDC00"]',
        pytest.param(b"[" * 200 + b"]" * 200, id="deep"),
    ],
)
def test_valid_json_is_accepted(raw: bytes) -> None:
    assert is_json(raw)


@pytest.mark.parametrize(
    "raw",
    [
        *(b"", b"x", b"1 2", b"NaN", b"-Infinity", b"\xff", b'"\xff"', b"\xef\xbb\xbf1", b"'a'", b'"\n"'),
        pytest.param(b"[" * 1_000_000, id="tower"),
        *(b'"\\ud80"', b'"\\udxyz"', b'["\\ud800"'),
    ],
)
def test_invalid_json_is_rejected(raw: bytes) -> None:
    assert not is_json(raw)


def test_a_duplicate_key_is_json() -> None:
    assert is_json(b'{"a": 1, "a": 2}')
    check_json(b'{"a": 1, "a": 2}', "data")
