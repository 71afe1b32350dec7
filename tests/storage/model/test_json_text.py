"""JSON text is validated strictly, and reformatting it (one line, ASCII) preserves its value."""

import json
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import JSON, Event
from allsource.storage.model.json_text import all_json, check_json, in_ascii, is_json, one_line
from tests.json_values import JSON_VALUES
from tests.seeds import draw_seed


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


JSON_PIECES = [
    *(bytes([byte]) for byte in b'{}[]:,"\\ \n\r\t\f\v\0-+.eE019u\x7f\x80\xbf\xc0\xc2\xff'),
    *(b"true", b"null", b"NaN", b"-Infinity", b"1e999", b"\xef\xbb\xbf", b"[" * 70, b'{"a":' * 70),
    *(b"\\ud800", b"\\udc00", b"\\uD83D\\uDE00", b"\\udbff\\u0041", b"\\u00g0", b"\\x"),
    *(b"\xc1\xbf", b"\xe0\x9f\xbf", b"\xed\xa0\x80", b"\xf0\x8f\xbf\xbf", b"\xf4\x90\x80\x80", b"\xf5\x80"),
]
DOCUMENTS = (
    '{"a": [1, -2.5e-3, true, null], "é\U0001f600": {"b": "x\\n\\u00e9\\ud83d\\ude00"}, "a": {}}'.encode(),
    b"[18446744073709551616, -9223372036854775809, -0, -0.0, 0.1, 1.7976931348623157e308, 5e-324]",
    b'"text"',
    b"",
)


def refuse(constant):
    raise ValueError(constant)


def test_damaged_text_is_judged_and_parsed_as_the_standard_library_does() -> None:
    random = Random(draw_seed())
    for _ in range(5000):
        raw = random.choice(DOCUMENTS)
        for _ in range(random.randrange(4)):
            at = random.randint(0, len(raw))
            raw = raw[:at] + random.choice((b"", *JSON_PIECES)) + raw[at + random.randrange(3) :]
        try:
            value = json.loads(raw.decode(), parse_constant=refuse)
        except ValueError:
            assert (is_json(raw), all_json((b"1", raw))) == (False, False), raw
            with pytest.raises(InvalidRequest):
                check_json(raw, "data")
        else:
            check_json(raw, "data")
            assert is_json(raw), raw
            assert all_json((b"1", raw)) or b"\\ud" in raw.lower(), raw
            assert repr(Event("s", 1, 0, 1, 1, bytes(16), "T", raw, b"", JSON, 0).json()) == repr(value)


@pytest.mark.parametrize("text", ["1", bytearray(b"1"), None])
def test_a_column_of_json_holds_only_bytes(text) -> None:
    assert not all_json((b"1", text))
