"""`allsource delete`, `truncate` and `erase` against a real node, and the guide that describes them."""

import json
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

import click
import pytest

from allsource.cli import options
from allsource.cli.app import run
from allsource.cli.targets import SECRET_VARIABLE
from allsource.client import BlockingClient, NewEvent, StreamDeleted, Timer
from allsource.testing.node import MemoryNode
from tests.examples import fenced, page, replaced
from tests.node.users import grant, listed, token_of, write_users
from tests.support.store_names import after_store_names

STREAMS = {"a-1": 3, "a-2": 5, "a-{t}": 2, "b-{t}": 2, "b-t": 1}
INTACT = {stream: list(range(1, count + 1)) for stream, count in STREAMS.items()}
USERS = {
    "partly": [grant("read"), grant("delete", streams="a-1 a-2")],
    "blind": [grant("delete")],
    "tagged": [grant("read", tags="t"), grant("delete")],
}


class Shop:
    """A node with `STREAMS`."""

    def __init__(self, node: MemoryNode, client: BlockingClient, capsys, monkeypatch) -> None:
        self.node, self.client, self._capsys, self._patch = node, client, capsys, monkeypatch
        self.out = self.err = ""

    def run(self, line: str, user: str = "") -> int:
        self._patch.setenv(SECRET_VARIABLE, token_of(user).text if user else self.node.secret)
        self._capsys.readouterr()
        status = run([*shlex.split(line), "--node", self.node.address])
        self.out, err = self._capsys.readouterr()
        self.err = after_store_names(err)
        return status

    def answer(self, meanwhile: Callable[[], object]) -> None:
        """Call this function in place of the question."""
        self._patch.setattr(options, "require_terminal", lambda otherwise: None)
        self._patch.setattr(click, "confirm", lambda *_, **__: meanwhile())

    def left(self) -> dict[str, list[int]]:
        """The versions that still have their data, by stream."""
        return {
            info.stream: [event.version for event in self.client.stream(info.stream) if not event.erased]
            for info in self.client.list_streams()
        }


@pytest.fixture
def shop(tmp_path: Path, capsys, monkeypatch) -> Iterator[Shop]:
    users = write_users(tmp_path / "users.yaml", *(listed(name, grants) for name, grants in USERS.items()))
    with MemoryNode(users_file=users, partitions=4) as node, node.blocking_client() as client:
        for stream, count in STREAMS.items():
            client.append(stream, [NewEvent.json("T", "private") for _ in range(count)])
        yield Shop(node, client, capsys, monkeypatch)


@pytest.mark.parametrize(
    ("line", "changes", "events"),
    [
        ("delete a-1", {"a-1": None}, 3),
        ("delete --prefix a-", {"a-1": None, "a-2": None, "a-{t}": None}, 10),
        ("delete --tag t --forever", {"a-{t}": None, "b-{t}": None}, 4),
        ("truncate a-2 --before 4 --expected-version 5", {"a-2": [4, 5]}, 3),
        ("truncate --prefix a- --before 5", {"a-1": [], "a-2": [5], "a-{t}": []}, 9),
        ("erase a-2 --version 4 --version 2 --version 4", {"a-2": [1, 3, 5]}, 2),
        ("erase --prefix a- --version 3", {"a-1": [1, 2], "a-2": [1, 2, 4, 5]}, 2),
        ("erase --tag t", {"a-{t}": [], "b-{t}": []}, 4),
        ("erase --prefix nothing", {}, 0),
    ],
)
def test_a_command_removes_what_its_dry_run_shows(shop: Shop, line, changes, events) -> None:
    for flags, result in (("--dry-run --yes", "planned"), ("--yes", "done")):
        assert shop.left() == INTACT
        assert shop.run(f"{line} {flags} --json") == 0
        report = json.loads(shop.out)
        assert report["events"] == events
        assert {one["stream"]: one["result"] for one in report["streams"]} == dict.fromkeys(changes, result)
    assert shop.left() == {name: left for name, left in (INTACT | changes).items() if left is not None}


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "status"),
    [
        ("delete --yes", 2),
        ("delete a-1", 2),  # there is no terminal to ask on
        ("delete a-1 --json", 2),
        ("delete a-1 --prefix a --yes", 2),
        ("delete --prefix '' --yes", 2),
        ("delete --prefix a --prefix b --yes", 2),
        ("delete --tag '{t}' --yes", 2),
        ("delete --prefix a --expected-version 3 --yes", 2),
        ("delete '$audit' --yes", 2),
        ("delete a-1 --expected-version 2 --yes", 1),
        ("delete a-9 --yes", 1),
        ("truncate a-1 --yes", 2),
        ("truncate a-1 --before 0 --yes", 2),
        ("truncate a-1 --before 5 --yes", 2),
        ("erase a-1 --version 1 --version 4 --yes", 2),
        ("erase a-9 --yes", 1),
    ],
)
def test_bad_arguments_change_nothing(shop: Shop, line: str, status: int) -> None:
    assert shop.run(line) == status
    assert shop.left() == INTACT


TIMED = {"a-{t}", "a-new-{t}", "a-emptied-{t}", "a-deleted-{t}", "c-new"}


@pytest.fixture
def timed(shop: Shop) -> Shop:
    """Adds a timer to a stream with events, and to each kind of stream without any."""
    for stream in ("a-emptied-{t}", "a-deleted-{t}"):
        shop.client.append(stream, NewEvent.json("T"))
    shop.client.truncate("a-emptied-{t}", 2)
    shop.client.delete("a-deleted-{t}")
    for stream in TIMED:
        shop.client.append(
            stream, [], timers=[Timer("t", timedelta(days=1), NewEvent.json("T", "private"))]
        )
    return shop


@pytest.mark.parametrize(
    ("line", "user", "left", "events"),
    [
        ("erase --tag t", "", {"c-new"}, 4),
        ("erase --tag t", "tagged", {"c-new"}, 4),
        ("delete --prefix a-", "", {"c-new"}, 10),
        ("delete c-new", "", TIMED - {"c-new"}, 0),
        ("erase c-new --expected-version 0", "", TIMED - {"c-new"}, 0),
        ("erase a-emptied-{t}", "", TIMED - {"a-emptied-{t}"}, 0),
        ("erase a-deleted-{t}", "", TIMED - {"a-deleted-{t}"}, 0),
        ("delete a-deleted-{t} --forever", "", TIMED - {"a-deleted-{t}"}, 0),
        ("erase --tag t --version 1", "", TIMED, 2),
        ("truncate --tag t --before 9", "", TIMED, 4),
    ],
)
def test_a_command_reaches_streams_that_have_only_timers(timed: Shop, line, user, left, events) -> None:
    for flag in ("--dry-run", "--yes"):
        assert {timer.stream for timer in timed.client.scan_timers()} == TIMED
        assert timed.run(f"{line} {flag} --json", user) == 0, timed.err
        report = json.loads(timed.out)
        assert report["timers"] == len(TIMED - left)
        assert user or report["events"] == events
    assert {timer.stream for timer in timed.client.scan_timers()} == left


def test_a_stream_that_cannot_be_deleted_forever_loses_its_timers_and_is_reported(timed: Shop) -> None:
    assert timed.run("delete --tag t --forever --yes") == 1
    assert [stream for stream in TIMED if repr(stream) in timed.err] == ["a-new-{t}"]
    assert [timer.stream for timer in timed.client.scan_timers()] == ["c-new"]
    with pytest.raises(StreamDeleted):
        timed.client.append("a-deleted-{t}", NewEvent.json("T"))


def test_a_missing_grant_on_one_stream_changes_none(shop: Shop) -> None:
    assert shop.run("delete --prefix a- --yes", "partly") == 1
    assert "[access_denied]" in shop.err
    assert shop.left() == INTACT


def test_the_fewest_grants_are_enough(shop: Shop) -> None:
    assert shop.run("truncate a-1 --before 3 --yes", "blind") == 0
    assert shop.run("erase --tag t --yes", "tagged") == 0
    assert shop.left() == INTACT | {"a-1": [3], "a-{t}": [], "b-{t}": []}


def test_declining_changes_nothing(shop: Shop) -> None:
    def decline() -> None:
        raise click.Abort

    shop.answer(decline)
    assert shop.run("delete --prefix a-") == 130
    assert all(stream in shop.out for stream in ("a-1", "a-2", "a-{t}"))
    assert shop.left() == INTACT


@pytest.mark.parametrize(
    ("line", "status", "left"),
    [("delete", 1, [1, 2, 3, 4]), ("erase", 1, [1, 2, 3, 4]), ("truncate --before 99", 0, [4])],
)
def test_events_appended_after_the_preview_stay(shop: Shop, line, status, left) -> None:
    shop.answer(lambda: [shop.client.append(name, NewEvent.json("T", 1)) for name in ("a-1", "a-new")])
    assert shop.run(f"{line} --prefix a-") == status
    assert ("[wrong_expected_version]" in shop.err) == bool(status)
    found = shop.left()
    assert (found["a-1"], found["a-new"], found.get("a-2", [])) == (left, [1], [])


def test_a_deleted_stream_can_be_deleted_again_and_forever(shop: Shop) -> None:
    for flag in ("", "", "--forever", "--forever", ""):
        assert shop.run(f"delete a-1 --yes {flag}") == 0, shop.err
    with pytest.raises(StreamDeleted):
        shop.client.append("a-1", NewEvent.json("T", 1))


def test_read_and_streams_show_erased_events_and_first_versions(shop: Shop) -> None:
    shop.client.truncate("a-1", 2)
    shop.client.erase("a-1", [2])
    assert shop.run("read a-1") == 0
    assert [line.split("\t")[-1] for line in shop.out.splitlines()] == ["(erased)", '"private"']
    assert "version 2" in shop.err
    assert shop.run("read a-1 --json") == 0
    events = [json.loads(line) for line in shop.out.splitlines()]
    assert [(one.get("erased"), one["data"]) for one in events] == [(True, None), (None, "private")]
    assert shop.run(f"read --partition {events[0]['partition']}") == 0
    assert "$" not in shop.out
    assert shop.run("streams a- --json") == 0
    assert [json.loads(line)["first_version"] for line in shop.out.splitlines()] == [2, 1, 1]
    assert shop.run("streams a-") == 0
    assert [line.count("\t") for line in shop.out.splitlines()] == [3, 2, 2]


@pytest.mark.process
@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_the_guide_can_be_followed(capsys, monkeypatch) -> None:
    text = page("guides/deleting")
    (program,), shown = fenced(text, "python"), []
    with MemoryNode() as node, node.blocking_client() as client:
        monkeypatch.setenv(SECRET_VARIABLE, node.secret)
        exec(replaced(program, {"127.0.0.1:7101": node.address}), {})
        for line in fenced(text, "sh"):
            name, *words = shlex.split(line.replace("localhost:8101", node.http))
            if name == "curl":
                subprocess.run([name, "--fail", "--noproxy", "*", *words], check=True, capture_output=True)
            else:
                capsys.readouterr()
                assert run([*words, "--node", node.address]) == 0
                shown.append(capsys.readouterr().out)
        assert shown == fenced(text, "text")
        with pytest.raises(StreamDeleted):
            client.stream_info("cart-8")


def test_a_second_tag_is_not_selected_and_the_user_is_told(shop: Shop) -> None:
    assert shop.run("append c-{u} 1") == 0
    assert not shop.err
    assert shop.run("append c-{u}-{t} 1") == 0
    assert "'u' and not 't'" in shop.err
    assert shop.run("erase --tag t --yes") == 0
    assert "-{t}' is not selected" in shop.err
    assert (shop.left()["a-{t}"], shop.left()["c-{u}-{t}"]) == ([], [1])


@pytest.mark.parametrize("line", ["erase --prefix a-* --yes", "streams a-*", "streams list"])
def test_a_prefix_that_was_meant_otherwise_changes_nothing_and_gets_a_hint(shop: Shop, line: str) -> None:
    assert shop.run(line) == (2 if "*" in line else 0)
    assert ("'a-'" if "*" in line else "`allsource streams`") in shop.err
    assert shop.left() == INTACT


def test_find_and_erase_by_label(shop: Shop) -> None:
    for stream in ("a-1", "a-{t}", "b-{t}"):
        shop.client.append(stream, NewEvent.json("L", "private"), labels=["ada", stream])
    assert shop.run("find --label ada --backward --limit 2 --json --since 2020-01-01") == 0
    assert [json.loads(line)["labels"] for line in shop.out.splitlines()] == [
        ["ada", "b-{t}"],
        ["ada", "a-{t}"],
    ]
    assert shop.run("find --label ada --label a-1") == 0
    assert shop.out.split("\t")[3:] == ["L", '"private"', '["ada", "a-1"]\n']
    assert shop.run("""read --tag t --json --query '[{"labels": ["b-{t}"]}]'""") == 0
    assert json.loads(shop.out)["tag_number"] == 6
    before = shop.left()
    for line in ("find", "find --label ada --since soon", "read a-1 --query []"):
        assert shop.run(line) == 2
    for words in ("a-1", "--prefix a", "--tag t", "--version 1", "--expected-version 0"):
        assert shop.run(f"erase --label ada --yes {words}") == 2
    for user in ("partly", "blind"):
        assert shop.run("erase --label ada --yes", user) == 1
        assert "[access_denied]" in shop.err
    assert shop.run("erase --label ada --dry-run --json") == 0
    assert (json.loads(shop.out)["events"], shop.err, shop.left()) == (3, "", before)

    for _ in range(2):  # the second run finds nothing
        assert shop.run("erase --label ada --yes --json", "tagged") == 1
        assert "[erasure_incomplete]" in shop.err
        assert [event.stream for event in shop.client.find(["ada"])] == ["a-1"]
    shop.answer(lambda: shop.client.append("b-t", NewEvent.json("L", "late"), labels=["ada"]))
    assert shop.run("erase --label ada") == 0
    assert (shop.out.splitlines()[-1], shop.left()) == ("erased 2 events of 2 streams", INTACT)


def test_an_erasure_by_label_cancels_the_timers_of_its_appends(shop: Shop) -> None:
    event = NewEvent.json("T", "private")
    shop.client.append("parcel", event, labels=["ada"], timers=[Timer("t", timedelta(days=1), event)])
    for flag in ("--dry-run", "--yes"):
        assert shop.run(f"erase --label ada --json {flag}") == 0
        assert json.loads(shop.out)["timers"] == 1
    assert shop.client.timers("parcel") == []
