"""Commands that edit a users file preserve the rest of its text."""

from collections.abc import Callable

import pytest

from allsource.cli.users.edit import UsersDocument
from allsource.config.document import Fault
from allsource.node.admission.file import users_in
from allsource.node.admission.users import REVOKED, User
from tests.node.users import grant, token_of

ONE, TWO, NEW = (f"sha256:{token_of('a', number).digest}" for number in (1, 2, 3))

BLOCK = f"""\
# ours

- name: a   # Ann's
  tokens:
    # laptop
    - {ONE}  # since May
  grants: &all
    - roles: [read]   # for now

# nobody knows what this is for
- name: b
  grants: *all
  # tokens: []

- {{name: c, certificate: true}}  # short
# the end
"""


def document(text: str) -> UsersDocument:
    faults: list[Fault] = []
    users = tuple(users_in(text, faults))
    assert faults == []
    return UsersDocument(text, users)


def round_trips(changed: UsersDocument) -> bool:
    """Whether the text of an edited document parses to the document's users."""
    return document(changed.text).users == changed.users


def tokens(name: str, *listed: str) -> Callable[[UsersDocument], UsersDocument]:
    def change(before: UsersDocument) -> UsersDocument:
        user = next(one for one in before.users if one.name == name)
        return before.with_tokens(user, dict.fromkeys(one.removeprefix("sha256:") for one in listed))

    return change


def without(name: str) -> Callable[[UsersDocument], UsersDocument]:
    return lambda before: before.without(next(one for one in before.users if one.name == name))


def replaced(old: str, new: str) -> str:
    assert BLOCK.count(old) == 1
    return BLOCK.replace(old, new)


LISTED = f"    # laptop\n    - {ONE}  # since May\n"
CHANGES: dict[str, tuple[Callable[[UsersDocument], UsersDocument], str]] = {
    "more tokens": (
        tokens("a", ONE, NEW),
        replaced(f"  tokens:\n{LISTED}", f"  tokens: ['{ONE}', '{NEW}']\n"),
    ),
    "the first token": (tokens("b", NEW), replaced("- name: b\n", f"- name: b\n  tokens: ['{NEW}']\n")),
    "the first token of a short one": (
        tokens("c", NEW),
        replaced("{name: c, ", f"{{name: c, tokens: ['{NEW}'], "),
    ),
    "the second user": (without("b"), replaced("- name: b\n  grants: *all\n", "")),
    "the last user": (
        without("c"),
        replaced("- {name: c, certificate: true}  # short", REVOKED.format("c")),
    ),
}


@pytest.mark.parametrize("change", CHANGES)
def test_only_the_intended_text_changes(change: str) -> None:
    act, expected = CHANGES[change]
    changed = act(document(BLOCK))
    assert changed.text == expected
    assert round_trips(changed)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "# nobody yet\n",
        "- name: a",
        f"- name: a\n  tokens: [{ONE}, {TWO}] # two\n",
        f"  -\n    tokens:\n    - {ONE}\n    name: a\n",
        "---\n- name: a\n  tokens: []\n  certificate: true\n",
        '- "name": "a"\n  "tokens": []\n- name: z\n',
    ],
)
def test_edits_work_with_any_formatting(text: str) -> None:
    more = document(text).with_user(
        User("null", (token_of("x").digest,), True, (grant("read", streams="ä-*"),))
    )
    assert more.text.startswith(text)
    assert round_trips(more)
    if "name: a" in text:
        for changed in (
            tokens("a", NEW)(more),
            tokens("a")(more),
            without("a")(more),
            without("null")(more),
        ):
            assert round_trips(changed)


def test_adding_and_removing_a_user_restores_the_text() -> None:
    more = document(BLOCK).with_user(User("new"))
    assert without("new")(more) == document(BLOCK)


@pytest.mark.parametrize("text", ["[{name: a}]\n", "- name: a\n...\n# the end\n"])
def test_unsupported_formatting_is_detected(text: str) -> None:
    more = document(text).with_user(User("b"))
    faults: list[Fault] = []
    assert tuple(users_in(more.text, faults)) != more.users or faults


@pytest.mark.parametrize("empty", ["[]", "[]\r\n", "# ours\n[]  # nobody yet\n", " [ ] \n"])
def test_a_user_replaces_an_empty_list_and_leaves_only_comments(empty: str) -> None:
    faults: list[Fault] = []
    (user,) = users_in("- name: a\n", faults)
    added = UsersDocument(empty, ()).with_user(user)
    assert (list(users_in(added.text, faults)), faults) == ([user], [])
    assert added.text.count("#") == empty.count("#")
    assert {line[0] for line in added.without(user).text.splitlines()} == {"#"}
