"""`allsource users` commands and their effect on the users file."""

import fcntl
import json
import stat
import threading
from pathlib import Path

import pytest

from allsource.cluster.protocol.user_proof import read_access_token
from allsource.node.admission.users import User
from tests.cli.users.shop import Shop
from tests.node.users import grant


@pytest.fixture
def shop(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Shop:
    return Shop(tmp_path, capsys)


def test_a_user_is_added_and_its_token_shown(shop: Shop) -> None:
    printed, told = shop.users("add", "orders", "--role", "append", "--role", "read", "--stream", "order-*")
    token = read_access_token(printed)
    assert token is not None
    assert token.user == "orders"
    assert shop.known() == [
        User("orders", (token.digest,), grants=(grant("read", "append", streams="order-*"),))
    ]
    assert "read, append on streams order-*" in told
    text = (shop.folder / "users.yaml").read_text()
    assert printed[-43:] not in text
    assert stat.S_IMODE((shop.folder / "users.yaml").stat().st_mode) == 0o600


def test_roles_on_different_resources_are_separate_grants(shop: Shop) -> None:
    roles = ["--role", "read", "--role", "consume", "--role", "ops"]
    shop.users("add", "billing", *roles, "--tag", "order-*", "--group", "billing")
    assert shop.known()[0].grants == (
        grant("read", tags="order-*"),
        grant("consume", groups="billing"),
        grant("ops"),
    )


REFUSED = {
    "--role read --role consume --stream a": "--role consume needs --group",
    "--role read --group a": "--group restricts a role that was not given; add --role consume",
    "--role read --stream a*b": "found 'a*b'; allowed: a name, or a prefix followed by *",
    "--role read --stream $cluster": "found '$cluster'",
    "--role write": "'write' is not one of",
}


@pytest.mark.parametrize("options", REFUSED)
def test_a_meaningless_grant_is_rejected(shop: Shop, options: str) -> None:
    assert REFUSED[options] in shop.users("add", "x", *options.split(), status=2)[1]
    assert not (shop.folder / "users.yaml").exists()


def test_a_name_must_be_valid_and_unique(shop: Shop) -> None:
    assert "allowed: 1 to 64 letters" in shop.users("add", "a b", status=2)[1]
    shop.users("add", "a")
    before = shop.known()
    assert "already has a user a" in shop.users("add", "a", status=2)[1]
    assert shop.known() == before


def test_a_certificate_in_place_of_a_token(shop: Shop) -> None:
    printed, told = shop.users("add", "orders", "--role", "read", "--certificate")
    assert printed == ""
    assert f"allsource certs client {shop.file} orders" in told
    assert shop.known() == [User("orders", certificate=True, grants=(grant("read"),))]


def test_a_token_is_rotated(shop: Shop) -> None:
    old, new = shop.users("add", "orders")[0], shop.users("rotate", "orders")[0]
    digests = tuple(token.digest for text in (old, new) if (token := read_access_token(text)))
    assert len(set(digests)) == 2
    assert shop.known()[0].tokens == digests
    assert "has 2 tokens; first revoke the older one" in shop.users("rotate", "orders", status=2)[1]
    assert shop.users("rotate", "orders", "--drop-old")[0] == ""
    assert shop.known()[0].tokens == digests[1:]
    assert "no older token" in shop.users("rotate", "orders", "--drop-old", status=2)[1]
    assert shop.known()[0].tokens == digests[1:]


def test_removing_users_is_atomic(shop: Shop) -> None:
    for name in "abc":
        shop.users("add", name)
    assert "has no user 'x'; it has b, c" in shop.users("remove", "a", "x", status=2)[1]
    assert [user.name for user in shop.known()] == ["a", "b", "c"]
    shop.users("remove", "a", "c")
    assert [user.name for user in shop.known()] == ["b"]


def test_users_are_listed(shop: Shop) -> None:
    assert "`allsource users add`" in shop.users("list", status=2)[1]
    shop.users("add", "orders", "--role", "append", "--stream", "order-*")
    shop.users("add", "watch", "--role", "ops", "--certificate")
    assert [line.split() for line in shop.users("list")[0].splitlines()[1:]] == [
        ["orders", "1", "no", "append", "on", "streams", "order-*"],
        ["watch", "0", "yes", "ops"],
    ]
    assert json.loads(shop.users("list", "--json")[0]) == [
        {
            "user": "orders",
            "tokens": 1,
            "certificate": False,
            "grants": [{"roles": ["append"], "streams": ["order-*"]}],
            "limits": {},
        },
        {"user": "watch", "tokens": 0, "certificate": True, "grants": [{"roles": ["ops"]}], "limits": {}},
    ]


def test_all_errors_are_reported_at_once(shop: Shop) -> None:
    file = shop.folder / "users.yaml"
    file.write_text("- name: a b\n- {name: b, grants: [{roles: [write]}]}\n")
    file.chmod(0o640)
    told = shop.users("check", status=1)[1]
    assert "line 1: users[0].name: found 'a b'" in told
    assert "line 2: users[1].grants[0].roles[0]: found 'write'" in told
    assert f"chmod 600 {file}" in told
    found = json.loads(shop.users("check", "--json", status=1)[0])
    assert [fault["line"] for fault in found["faults"]] == [1, 2]
    for command in ("list", "add"):
        assert "2 errors" in shop.users(command, *["c"] * (command == "add"), status=2)[1]


def test_valid_but_unusual_settings_are_warnings(shop: Shop) -> None:
    file = shop.folder / "users.yaml"
    file.write_text("- name: a\n")
    file.chmod(0o604)
    told = shop.users("check")[1]
    assert f"chmod 600 {file}" in told
    assert "a has no token and no certificate" in told
    file.chmod(0o600)
    shop.users("rotate", "a")
    assert shop.users("check")[1] == ""


def test_a_file_keeps_its_mode_and_its_link(shop: Shop) -> None:
    """The node may read the file through its group permissions."""
    real = shop.folder / "real.yaml"
    real.write_text("# ours\n")
    real.chmod(0o640)
    (shop.folder / "users.yaml").symlink_to(real)
    shop.users("add", "a")
    assert (shop.folder / "users.yaml").is_symlink()
    assert stat.S_IMODE(real.stat().st_mode) == 0o640
    assert real.read_text().startswith("# ours\n- name: a\n")


def test_a_file_for_each_node(shop: Shop) -> None:
    shop.name("{node}/users.yaml")
    shop.users("add", "a")
    assert shop.known("n1/users.yaml") == shop.known("n2/users.yaml") != []
    (shop.folder / "n2/users.yaml").unlink()
    shop.users("add", "b")
    assert [user.name for user in shop.known("n2/users.yaml")] == ["a", "b"]
    (shop.folder / "n2/users.yaml").write_text("")
    assert "differ; copy the correct one" in shop.users("add", "c", status=1)[1]


def test_a_cluster_without_users_is_told_what_to_write(shop: Shop) -> None:
    shop.name("")
    printed, told = shop.users("add", "a")
    lines = told[told.index("auth:\n") :].splitlines()[:2]
    shop.file.write_text(shop.file.read_text() + "\n".join(lines) + "\n")
    assert "auth:" not in shop.users("rotate", "a")[1]
    (user,) = shop.known("users/shop.yaml")
    assert len(user.tokens) == 2
    assert read_access_token(printed)


def test_a_text_that_cannot_be_changed_is_left_alone(shop: Shop) -> None:
    file = shop.folder / "users.yaml"
    file.write_text("[{name: a}]\n")
    assert "`- name: ...`" in shop.users("add", "b", status=1)[1]
    assert file.read_text() == "[{name: a}]\n"


def test_concurrent_commands_lose_nothing(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """The second one reads what the first one has written."""
    from allsource.cli.users import files

    place = files.users_files_of(shop.file)
    reached, go_on = threading.Event(), threading.Event()

    def slowly(document):
        reached.set()
        assert go_on.wait(60)
        return document.with_user(User("first"))

    first = threading.Thread(target=place.change, args=(slowly,))
    first.start()
    assert reached.wait(60)
    second = threading.Thread(
        target=place.change, args=(lambda document: document.with_user(User("second")),)
    )
    lock = fcntl.flock
    waits = threading.Event()

    def seen(descriptor: int, how: int) -> None:
        waits.set()
        lock(descriptor, how)

    monkeypatch.setattr(fcntl, "flock", seen)
    second.start()
    assert waits.wait(60)
    go_on.set()
    first.join(60)
    second.join(60)
    assert [user.name for user in shop.known()] == ["first", "second"]
