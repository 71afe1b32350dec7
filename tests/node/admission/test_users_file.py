"""The users file: how it is parsed, and that all of its errors are reported together."""

from pathlib import Path

import pytest

from allsource.config.document import ConfigFault, Fault
from allsource.node.admission import file as users_file
from allsource.node.admission.file import read_users, users_in
from allsource.node.admission.grants import Grant
from allsource.node.admission.users import User, UserLimits, Users, changes
from tests.node.users import grant, token_of

ONE, TWO = token_of("orders").digest, token_of("orders", 2).digest

WHOLE = f"""\
# who may do what
- name: orders
  tokens: ["sha256:{ONE}", "sha256:{TWO}"]
  certificate: true
  grants:
    - roles: [read, append]
      streams: ["order-*"]
      tags: [order-7, "order-9*"]
    - {{roles: [consume], groups: [billing]}}
- name: somebody
"""


def read(text: str) -> list[User]:
    faults: list[Fault] = []
    users = list(users_in(text, faults))
    assert faults == []
    return users


def errors_of(text: str) -> list[str]:
    faults: list[Fault] = []
    users_in(text, faults)
    return [str(fault) for fault in sorted(faults)]


def test_a_file_says_who_may_do_what(tmp_path: Path) -> None:
    path = tmp_path / "users.yaml"
    path.write_text(WHOLE)
    orders, somebody = read_users(path)
    assert orders == User(
        "orders",
        (ONE, TWO),
        True,
        (
            Grant(frozenset({"read", "append"}), ("order-*",), ("order-7", "order-9*")),
            grant("consume", groups="billing"),
        ),
    )
    assert somebody == User("somebody")
    assert ONE not in repr(orders)


def test_each_limit_is_optional() -> None:
    text = "{name: a, limits: {inflight: 1024, bytes_per_s: 20MiB}}"
    assert read(f"- {text}") == [User("a", limits=UserLimits(inflight=1024, bytes_per_s=20 << 20))]


@pytest.mark.parametrize("text", ["", "# nobody yet\n", "[]"])
def test_a_file_may_have_no_users(text: str) -> None:
    assert read(text) == []


FAULTS = {
    "a: 1": ["line 1: users: found a mapping; allowed: a list"],
    "- orders": ["line 1: users[0]: found 'orders'; allowed: a mapping of name, tokens, certificate,"],
    "- tokens: []": ["line 1: users[0].name: found nothing; allowed: 1 to 64 letters"],
    "- name: a b": ["users[0].name: found 'a b'; allowed: 1 to 64 letters"],
    "- name: a\n- name: b\n- name: a": ["line 3: users[2].name: is the same as users[0].name"],
    "- {name: a, grant: []}": ["line 1: users[0].grant: unknown key; did you mean grants?"],
    "- {name: a, x: 1}": ["users[0].x: unknown key; allowed: name, tokens"],
    "- {name: a, certificate: maybe}": ["users[0].certificate: found 'maybe'; allowed: true or false"],
    f"- {{name: a, tokens: 'sha256:{ONE}'}}": ["users[0].tokens: found 'sha256:"],
    f"- {{name: a, tokens: ['sha256:{ONE.upper()}']}}": [
        "users[0].tokens[0]: found something else; allowed: "
    ],
    f"- {{name: a, tokens: ['sha256:{ONE}', 'sha256:{ONE}']}}": ["is the same as users[0].tokens[0]"],
    f"- {{name: a, tokens: ['sha256:{ONE}', 'sha256:{TWO}', 'sha256:{64 * '0'}']}}": [
        "users[0].tokens: has more than 2; remove"
    ],
    "- {name: a, grants: [read]}": [
        "users[0].grants[0]: found 'read'; allowed: a mapping of roles, streams"
    ],
    "- {name: a, grants: [{streams: [a]}]}": ["users[0].grants[0].roles: found nothing; allowed: a list"],
    "- {name: a, grants: [{roles: [write]}]}": [
        "grants[0].roles[0]: found 'write'; allowed: read, append, consume, ops, admin"
    ],
    "- {name: a, grants: [{roles: [read], streams: ['a*b', '', $a]}]}": [
        "streams[0]: found 'a*b'; allowed: a name, or a prefix followed by *; it must not begin with $",
        "streams[1]: found ''",
        "streams[2]: found '$a'",
    ],
    "- {name: a, grants: [{roles: [read], streams: }]}": ["streams: found nothing; allowed: a list"],
    "- {name: a, grants: [{roles: [read], streams: []}]}": [
        "streams: is empty; allowed: at least one. Leave"
    ],
    "- {name: a, grants: [{roles: [read, ops], streams: [a]}]}": ["roles: ops is granted on no names"],
    "- {name: a, grants: [{roles: [read, consume], streams: [a]}]}": [
        "roles: consume is granted on groups: give it in a separate grant"
    ],
    "- {name: a, grants: [{roles: [append], groups: [a]}]}": [
        "roles: append is granted on streams or tags: give it in a separate grant"
    ],
    "- {name: a, limits: {connections: 0, bytes_per_s: fast, events: 5}}": [
        "users[0].limits.bytes_per_s: found 'fast'; allowed: a size such as",
        "users[0].limits.connections: found '0'; allowed: a whole number from 1",
        "users[0].limits.events: unknown key; did you mean events_per_s?",
    ],
    "- {name: a, limits: 5}": ["users[0].limits: found '5'; allowed: a mapping of connections, inflight"],
    "- name: [": ["not valid YAML"],
    "- !!python/name:os.system {name: a}": ["found a YAML tag"],
}


@pytest.mark.parametrize("text", FAULTS, ids=lambda text: text[:60])
def test_an_error_names_its_location_and_the_allowed_values(text: str) -> None:
    found = errors_of(text)
    assert len(found) == len(FAULTS[text]), found
    for told, words in zip(found, FAULTS[text], strict=True):
        assert words in told


def test_all_errors_are_reported_together(tmp_path: Path) -> None:
    path = tmp_path / "users.yaml"
    path.write_text("- {name: a b, tokens: [x]}\n- {grants: [{roles: [y]}]}\n")
    with pytest.raises(ConfigFault, match="4 errors") as caught:
        read_users(path)
    assert [fault.line for fault in caught.value.faults] == [1, 1, 2, 2]


@pytest.mark.parametrize(
    "text",
    [
        "- {name: a, tokens: [TOKEN]}",
        "- {name: a, tokens: TOKEN}",
        "- {name: a, tokens: Bearer TOKEN}",
        "- {name: a, tokens: TOKE}",
        "- {name: a, grants: TOKEN}",
        "- {name: a, grants: [{roles: [TOKEN]}]}",
        "- {name: a, limits: {inflight: TOKEN}}",
        "- {name: a, TOKEN: 1}",
        "- {name: a, TOKEN: [*x]}",
        "- {name: TOKEN}",
        "- TOKEN",
        "- !TOKEN {name: a}",
        "- *TOKEN",
        "TOKEN",
    ],
)
def test_errors_do_not_quote_a_token_from_the_file(text: str) -> None:
    """The errors end up in logs."""
    token = token_of("orders").text
    told = errors_of(text.replace("TOKEN", token).replace("TOKE", token[:-1]))
    assert told
    assert token[-43:-1] not in "".join(told)


def test_the_size_of_the_file_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(users_file, "BYTES_MAX", 10)
    assert "allowed: 10" in errors_of("- name: orders")[0]


# -- what a change takes away

BEFORE = User("orders", (ONE, TWO), True, (grant("read"), grant("append", streams="a")))

CHANGED = {
    "nothing": (BEFORE, True),
    "another grant": (User("orders", (ONE,), grants=(*BEFORE.grants, grant("ops"))), True),
    "its other token": (User("orders", (ONE,), grants=BEFORE.grants), True),
    "its token": (User("orders", (TWO,), True, BEFORE.grants), False),
    "a grant": (User("orders", (ONE,), grants=BEFORE.grants[:1]), False),
    "some names of a grant": (
        User("orders", (ONE,), grants=(grant("read", streams="a"), BEFORE.grants[1])),
        False,
    ),
    "more names in a grant": (
        User("orders", (ONE,), grants=(grant("read"), grant("append", streams="a* b"))),
        True,
    ),
    "its words": (User("orders", (ONE,), grants=(grant("read", "append", streams="*", tags="*"),)), True),
    "a beginning for a name": (User("orders", (ONE,), grants=(grant("append", streams="*"),)), False),
    "its name": (User("other", (ONE,), grants=BEFORE.grants), False),
}


@pytest.mark.parametrize("changed", CHANGED)
def test_a_loss_of_access_is_detected(changed: str) -> None:
    after, keeps = CHANGED[changed]
    assert Users([after]).keeps(BEFORE, ONE) is keeps


def test_a_change_is_described_in_words() -> None:
    one, two, three = User("one"), User("two"), User("three")
    assert changes(Users([one, two]), Users([User("one", certificate=True), three])) == (
        "added three; removed two; changed one"
    )
    assert changes(Users([one]), Users([one])) == ""
