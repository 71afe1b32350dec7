"""Tag quotas: the bytes that a user has stored under a tag are counted in the same log as the appends."""

from functools import partial

from allsource.node.observe import metrics as names
from allsource.node.requests.write.tag_quota import mark_of
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.command_keys import ROW_BYTES, CommandKeys
from allsource.storage.model.errors import AccessDenied
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.model.partition import check_name
from tests.node.requests.write_path import P, WritePath


def append_to(*streams: str, size: int = 100) -> AppendRequest:
    event = partial(NewEvent, "T", bytes(size), b"", BINARY)
    return AppendRequest(tuple([append_part(one, event(), "any", compress=False) for one in streams]))


def stored(write_path: WritePath, user: str, tag: str) -> int:
    mark = write_path.storage.mark(P, mark_of(user, tag))
    return 0 if mark is None else mark.position


def test_bytes_are_summed_by_user_and_tag_and_rejected_beyond_the_limit() -> None:
    """Appends of one loop iteration count together. A rejected append counts for none of its tags."""
    write_path = WritePath(tag_bytes=400)
    size = sum(len(chunk.data) for chunk in append_to("a").parts[0].chunks)
    asked = [
        write_path.ask(append_to(*streams), user=user)[1]
        for user, streams in (
            ("ada", ["a{x}", "b{x}"]),
            ("ada", ["c{x}"]),
            ("ada", ["d{x}", "e{y}"]),
            ("bob", ["a{x}"]),
            ("", ["a{x}"]),
            ("ada", ["untagged"]),
            ("ada", ["e{y}"]),
        )
    ]
    write_path.settle()
    refused = asked.pop(2)[0]
    assert isinstance(refused, AccessDenied)
    assert refused.details == {"limit": "tag_bytes", "tag": "x", "stored": 3 * size, "most": 400}
    assert all(isinstance(answer, AppendResult) for [answer] in asked)
    sums = [stored(write_path, *whose) for whose in (("ada", "x"), ("bob", "x"), ("ada", "y"))]
    assert sums == [3 * size, size, size]
    assert write_path.metrics.counter(names.LIMITED, label="tag_bytes") == 1


def test_the_key_of_a_command_counts_and_is_never_dropped() -> None:
    write_path, answers = WritePath(tag_bytes=200), []
    for number in range(20):
        keys = CommandKeys("a{x}", bytes([number]) * ROW_BYTES)
        answers.append(write_path.ask(AppendRequest((), commands=keys), user="ada")[1])
        write_path.settle()
    assert (type(answers[0][0]), type(answers[-1][0])) == (AppendResult, AccessDenied)
    assert stored(write_path, "ada", "x") > 200


def test_a_retry_is_not_counted_again() -> None:
    write_path = WritePath(tag_bytes=200)
    request = append_to("a{x}")
    for _ in range(3):
        write_path.ask(request, user="ada")
        write_path.settle()
    assert stored(write_path, "ada", "x") < 200


def test_nothing_is_counted_for_a_user_without_a_quota() -> None:
    write_path = WritePath()
    write_path.ask(append_to("a{x}"), user="ada")
    write_path.settle()
    assert write_path.storage.mark(P, mark_of("ada", "x")) is None


def test_each_pair_of_user_and_tag_has_its_own_mark() -> None:
    names = [(user, tag) for user in ("a", "u" * 64) for tag in ("t", "t/t", "t" * 126, "ü" * 63)]
    marks = {mark_of(*name) for name in names}
    assert len(marks) == len(names)
    for mark in marks:
        check_name(mark, "a mark")
