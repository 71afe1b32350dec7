"""A consistency token is untrusted input: it parses as an append returned it, or is rejected."""

import pytest

from allsource.cluster.protocol.requests import make_token, parse_token
from allsource.storage.model.errors import InvalidRequest


@pytest.mark.parametrize("index", [0, 1, 2**63 - 1])
def test_a_token_from_an_append_round_trips(index: int) -> None:
    assert parse_token(make_token(7, index), 7) == index


def test_a_missing_token_requires_nothing() -> None:
    assert parse_token("", 7) == 0


@pytest.mark.parametrize(
    "token",
    [
        "7",
        ":",
        "7:",
        ":7",
        "x:1",
        "8:1",
        "7:-1",
        "-7:1",
        "7:1:2",
        " 7:1",
        "7:1\n",
        "7:\u0663",
        "7:1e3",
        "7:1_0",
        f"7:{2**63}",
        "7:" + "9" * 19,
        "7:" + "9" * 5000,
        "9" * 5000 + ":7",
        "\x00",
        "\ud800",
    ],
)
def test_anything_else_is_rejected_in_one_short_sentence(token: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        parse_token(token, 7)
    assert len(caught.value.message) < 150
