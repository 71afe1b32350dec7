"""The commands that declare namespaces, and that grant, revoke and limit."""

import json

import pytest

from allsource.cli.app import run
from allsource.cli.users.grants import in_words
from allsource.node.admission.file import read_users
from allsource.node.admission.grants import Grant
from allsource.node.admission.users import NO_LIMITS, UserLimits
from allsource.storage.model.stream_names.namespaces import Namespace
from tests.cli.users.shop import Shop

MIXED = """\
# the teams
- namespace: shop  # Ann's
  prefixes:
  - shop-
  # agreed in May
  bytes: 1GiB
- name: ann
  grants:
    # for now
    - roles: [read]
      namespace: shop  # hers
    - roles: [ops]  # on call
  # generous
  limits:
    connections: 5  # two pods
    inflight: 7
- {namespace: bank, prefixes: [bank-]}
- name: bob  # new
"""


class Teams(Shop):
    def do(self, line, status=0):
        """The messages of a command."""
        return self.run(*line.split(), status=status)[1]

    @property
    def path(self):
        return self.folder / "users.yaml"

    def declared(self):
        return list(read_users(self.path).namespaces)


@pytest.fixture
def teams(tmp_path, capsys):
    teams = Teams(tmp_path, capsys)
    teams.path.write_text(MIXED)
    return teams


def test_two_commands_give_a_user_a_namespace(teams, monkeypatch):
    teams.path.unlink()
    monkeypatch.chdir(teams.folder)
    teams.file.rename("allsource.yaml")
    for line in ("namespaces add shop --prefix shop- --bytes 10GiB", "users add orders --namespace shop"):
        assert run(line.split()) == 0
    shop = Namespace("shop", ("shop-",), 10 << 30)
    assert teams.declared() == [shop]
    assert teams.known()[0].grants == (Grant.within(shop, ("read", "append", "consume", "delete")),)


def test_roles_narrow_a_namespace_and_ops_stays_outside(teams):
    teams.do("users add eve --namespace shop --namespace bank --role read --role ops")
    assert in_words(teams.known()[-1].grants) == "read in namespace shop; read in namespace bank; ops"


EDITS = {
    "users remove bob": ("- name: bob  # new\n", ""),
    "users grant bob --role ops": ("# new\n", "# new\n  grants: [{roles: [ops]}]\n"),
    "users grant ann --role ops": ("", ""),
    "users grant ann --namespace bank --role read": (
        "# on call\n",
        "# on call\n    - roles: [read]\n      namespace: bank\n",
    ),
    "users revoke ann --role ops": ("    - roles: [ops]  # on call\n", ""),
    "users revoke ann --namespace shop": ("    - roles: [read]\n      namespace: shop  # hers\n", ""),
    "users limit ann --connections 9": ("5  #", "9  #"),
    "users limit ann --inflight none": ("    inflight: 7\n", ""),
    "users limit bob --inflight none": ("", ""),
    "users limit bob --bytes-per-s 2MiB": ("# new\n", "# new\n  limits: {bytes_per_s: 2MiB}\n"),
    "namespaces set shop --bytes 2GiB": ("1GiB", "2GiB"),
    "namespaces set shop --bytes none": ("  bytes: 1GiB\n", ""),
    "namespaces set shop --add-prefix cart-": ("\n  - shop-", " [shop-, cart-]"),
    "namespaces set bank --bytes 1MiB": ("bank, ", "bank, bytes: 1MiB, "),
    "namespaces set bank --add-prefix b- --remove-prefix bank-": ("[bank-]", "[b-]"),
    "namespaces remove bank": ("- {namespace: bank, prefixes: [bank-]}\n", ""),
    "namespaces add cy --prefix c- --bytes 10GB": (
        "# new\n",
        "# new\n- namespace: cy\n  prefixes: [c-]\n  bytes: 10GB\n",
    ),
    "namespaces add ann --prefix a-": ("# new\n", "# new\n- namespace: ann\n  prefixes: [a-]\n"),
}


@pytest.mark.parametrize("line", EDITS)
def test_a_command_changes_only_its_lines(teams, line):
    teams.do(line)
    assert teams.path.read_text() == MIXED.replace(*EDITS[line])


def test_a_token_goes_to_the_user_after_a_namespace(teams):
    teams.do("users rotate bob")
    assert [len(user.tokens) for user in teams.known()] == [0, 1]


REFUSED = {
    "namespaces add shop --prefix x-": "exists",
    "namespaces add more --prefix shop-eu-": "overlap",
    "namespaces add more --prefix $x": "allowed",
    "namespaces add more --prefix x --bytes lots": "size",
    "namespaces set bank --add-prefix sh": "overlap",
    "namespaces set bank --remove-prefix bank-": "needs a prefix",
    "namespaces set bank --remove-prefix x": "no prefix",
    "namespaces set bank": "--bytes",
    "namespaces remove shop": "ann",
    "namespaces remove shoe": "shop, bank",
    "users add eve --namespace shoe": "namespaces add",
    "users add eve --namespace shop --stream a": "users grant",
    "users add eve --namespace shop --role admin": "whole cluster",
    "users grant ann": "--role",
    "users grant ann --role delete": "on everything",
    "users grant bob --role ops --role read": "on everything",
    "users grant ann --role read --stream a*b": "a*b",
    "users revoke ann": "--role",
    "users revoke ann --namespace bank": "no grant",
    "users revoke ann --stream shop-*": "no grant",
    "users limit ann": "which limit",
    "users limit ann --connections 0": "none",
}


@pytest.mark.parametrize("line", REFUSED)
def test_a_mistake_changes_nothing(teams, line):
    assert REFUSED[line] in teams.do(line, status=2)
    assert teams.path.read_text() == MIXED


@pytest.mark.parametrize(
    ("given", "revoked", "left"),
    [
        ("--namespace shop", "--role delete", "read, append, consume in namespace shop"),
        ("--namespace shop --namespace bank --role read", "--namespace shop", "read in namespace bank"),
        ("--role read --stream a", "--stream a", "nothing"),
        ("--role read --stream a --stream b", "--stream a", "read on streams b"),
        ("--role read --role delete --stream a --tag t", "--stream a", "read on tags t"),
        (
            "--role read --role append --stream a --stream b",
            "--role append --stream a",
            "read on streams a, b; append on streams b",
        ),
        ("--role read --role append", "--role append", "read on everything"),
    ],
)
def test_a_revocation_leaves_the_rest_and_never_more(teams, given, revoked, left):
    teams.do(f"users add eve {given}")
    assert "warning" not in teams.do(f"users revoke eve {revoked}")
    assert in_words(teams.known()[-1].grants) == left


def test_a_revocation_warns_of_a_wider_grant(teams):
    teams.do("users grant ann --role read --stream *")
    assert "warning" in teams.do("users revoke ann --namespace shop")
    assert in_words(teams.known()[0].grants) == "ops; read on streams *"


@pytest.mark.parametrize(
    "line", ["grant {} --role read --stream a", "revoke {} --role ops", "limit {} --inflight 2"]
)
@pytest.mark.parametrize("name", "ab")
def test_an_edit_never_reaches_another_user_through_an_alias(teams, line, name):
    teams.path.write_text(
        "- name: a\n  grants: &g\n  - roles: [ops]\n  limits: &l {inflight: 1}\n"
        "- name: b\n  grants: *g\n  limits: *l\n"
    )
    before = teams.known()
    assert "cannot edit" in teams.do(f"users {line.format(name)}", status=1)
    assert teams.known() == before


def test_limits_are_set_listed_and_removed(teams):
    teams.do("users limit bob --connections 3 --tag-bytes 1GiB --events-per-s 10")
    assert teams.known()[1].limits == UserLimits(connections=3, tag_bytes=1 << 30, events_per_s=10)
    assert "tag_bytes 1GiB" in teams.users("list")[0]
    ann, bob = json.loads(teams.users("list", "--json")[0])
    assert ann["grants"][0] == {"roles": ["read"], "namespace": "shop"}
    assert bob["limits"] == {"connections": 3, "events_per_s": 10, "tag_bytes": 1 << 30}
    teams.do("users limit bob --connections none --tag-bytes none --events-per-s none")
    teams.do("users limit ann --connections none --inflight none")
    assert [user.limits for user in teams.known()] == [NO_LIMITS, NO_LIMITS]


def test_a_namespace_that_can_have_no_group_gets_a_warning(teams):
    assert "warning" in teams.do("namespaces add mail --prefix mail/")
    assert "warning" not in teams.do("namespaces set mail --add-prefix mail-")
