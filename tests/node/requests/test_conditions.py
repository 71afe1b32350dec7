"""Conditions and checks at a leader: appends that are not written or committed yet, and long searches."""

from collections.abc import Sequence
from typing import Any

import pytest

from allsource.client.calls import Call, RetryAction, judge
from allsource.node.observe import metrics as names
from allsource.storage.model.answers import AppendResult, StreamAppend
from allsource.storage.model.appends.append import AppendRequest, deletion_request, partition_of_append
from allsource.storage.model.appends.append_results import settles
from allsource.storage.model.deletion.deletions import deletion
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import ConditionFailed, InvalidRequest, Overloaded, WrongExpectedVersion
from allsource.storage.model.events import NewEvent, new_event_id
from allsource.storage.model.labels import Condition, Match
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.queries import append_request
from allsource.storage.reading import conditions
from tests.node.requests.write_path import WritePath

STREAM = "s{t}"
QUERIES = pytest.mark.parametrize(
    "query", [[Match(["a"], ["Y"])], [Match(types=["Y"])]], ids=["label and type", "type"]
)


def append(types: str = "X", labels: Sequence[str] = (), fail_if: Condition | None = None) -> AppendRequest:
    part = StreamAppend(STREAM, [NewEvent.json(name) for name in types], labels=labels)
    return append_request("appends", [part], fail_if=fail_if, compress=False)


def outcome(path: WritePath, request: AppendRequest) -> Any:
    _, answers = path.ask(request)
    while not answers:
        path.settle()
    return answers[0]


@QUERIES
@pytest.mark.parametrize("is_written", [False, True])
def test_a_rejection_waits_for_the_uncommitted_match(query: list[Match], is_written: bool) -> None:
    path = WritePath()
    path.ask(append("XYX", ["a"]))
    if is_written:
        path.turn()
    _, failing = path.ask(append(fail_if=Condition(query, 1)))
    _, passing = path.ask(append(fail_if=Condition(query, 2)))
    path.turn()
    assert (failing, [index for _, index in path.core.reads]) == ([], [1])
    path.settle()
    assert failing[0].details == {"tag": "t", "after": 1, "number": 2}
    assert isinstance(passing[0], AppendResult)
    assert path.counted(names.CONFLICTS) == 1


@QUERIES
def test_a_match_that_another_leader_overwrites_rejects_nothing(query: list[Match]) -> None:
    path = WritePath()
    path.ask(append("Y", ["a"]))
    request = append(fail_if=Condition(query))
    context, answers = path.ask(request)
    path.turn()
    path.depose()
    path.core.reads.pop()[0].confirmed(0, ok=False)
    assert (answers, path.retried[-1]) == ([], context)
    path.truncate(1)
    path.lead_again()
    assert isinstance(outcome(path, request), AppendResult)


def test_a_label_that_another_leader_has_used_is_seen() -> None:
    path, other = WritePath(), WritePath()
    condition = Condition([Match(["a"])])
    first = append()
    for leader in (path, other):
        outcome(leader, first)
    assert isinstance(outcome(path, append(fail_if=condition)), AppendResult)
    outcome(other, append(labels=["a"]))
    path.depose()
    path.truncate(2)
    path.core.log.append(other.core.log[1])
    path.core.unwritten.append(other.core.log[1])
    path.turn()
    path.lead_again()
    assert isinstance(outcome(path, append(fail_if=condition)), ConditionFailed)


@QUERIES
def test_an_unwritten_deletion_hides_its_events(query: list[Match]) -> None:
    path = WritePath()
    path.ask(append("Y", ["a"]))
    path.ask(deletion_request(deletion(STREAM), new_event_id(), 1))
    assert isinstance(outcome(path, append(fail_if=Condition(query))), AppendResult)


def test_a_check_sees_an_unwritten_append() -> None:
    path = WritePath()
    path.ask(append())
    parts = [("other{t}", [NewEvent.json("X")], "any"), (STREAM, [], "no_stream")]
    assert isinstance(outcome(path, append_request("appends", parts, compress=False)), WrongExpectedVersion)


# -- the bound


@pytest.fixture
def long_tag(monkeypatch: pytest.MonkeyPatch) -> WritePath:
    """A leader with 200 uncommitted appends with the label `a`. A step examines a few of them."""
    monkeypatch.setattr(conditions, "WORK_MAX", 100)
    path = WritePath()
    for _ in range(200):
        path.ask(append(labels=["a"]))
        path.turn()
    return path


def count_fetches(path: WritePath, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    fetched: list[int] = []
    entries_at = path.storage.entries_at

    def counting(partition: int, indexes: Sequence[int], bytes_max: int = 0) -> Any:
        fetched.extend(indexes)
        return entries_at(partition, indexes, bytes_max)

    monkeypatch.setattr(path.storage, "entries_at", counting)
    return fetched


def test_the_events_of_other_labels_cost_nothing(
    long_tag: WritePath, monkeypatch: pytest.MonkeyPatch
) -> None:
    fetched = count_fetches(long_tag, monkeypatch)
    long_tag.ask(append(fail_if=Condition([Match(["b"]), Match(["a", "c"])])))
    long_tag.turn()
    assert (len(long_tag.core.log), long_tag.core.reads, fetched) == (201, [], [])


@QUERIES
def test_a_long_search_takes_bounded_steps(
    long_tag: WritePath, query: list[Match], monkeypatch: pytest.MonkeyPatch
) -> None:
    fetched = count_fetches(long_tag, monkeypatch)
    _, answers = long_tag.ask(append(fail_if=Condition(query)))
    long_tag.turn()
    assert 0 < len(fetched) < 20
    assert [index for _, index in long_tag.core.reads] == [200]
    while not answers:
        long_tag.settle()
    assert isinstance(answers[0], AppendResult)
    assert fetched == list(range(1, 201))


@QUERIES
def test_a_match_that_arrives_between_steps_is_seen(long_tag: WritePath, query: list[Match]) -> None:
    _, answers = long_tag.ask(append(fail_if=Condition(query)))
    long_tag.settle()
    long_tag.ask(append("Y", ["a"]))
    while not answers:
        long_tag.settle()
    assert answers[0].details == {"tag": "t", "after": 0, "number": 201}


@QUERIES
def test_a_step_over_lost_entries_is_repeated(long_tag: WritePath, query: list[Match]) -> None:
    context, answers = long_tag.ask(append(fail_if=Condition(query)))
    long_tag.turn()
    long_tag.depose()
    long_tag.core.reads.pop()[0].confirmed(0, ok=False)
    long_tag.truncate(1)
    long_tag.lead_again()
    long_tag.ask(append("Y", ["a"]))
    long_tag.batcher.submit(context)
    long_tag.settle()
    assert answers[0].details["number"] == 1


def test_a_search_that_would_outlast_its_timeout_is_rejected(long_tag: WritePath) -> None:
    _, answers = long_tag.ask(append(fail_if=Condition([Match(types=["Y"])])), within_us=1000)
    long_tag.turn()
    long_tag.now = 501
    long_tag.settle()
    assert isinstance(answers[0], Overloaded)
    assert 0 < answers[0].details["checked_to"] < 200
    assert len(long_tag.core.log) == 200


# -- untrusted requests and unknown outcomes


@pytest.mark.parametrize("item", [(("",), ()), (("a\n",), ()), ((), ("",))])
def test_a_query_from_the_wire_is_validated(item: tuple[Any, Any]) -> None:
    request = append()._replace(condition=Condition([new_tuple(Match, item)]))
    assert isinstance(outcome(WritePath(), request), InvalidRequest)


def test_a_deletion_takes_no_condition_and_no_check() -> None:
    request = deletion_request(deletion(STREAM), new_event_id(), 1)
    checks = append_request("appends", [(STREAM, [], 1)], marks=[Mark("m", 1, 0)], compress=False).checks
    for changed in (request._replace(condition=Condition([])), request._replace(checks=checks)):
        with pytest.raises(InvalidRequest):
            partition_of_append(changed, 1)


def test_only_a_match_settles_an_unknown_outcome() -> None:
    request = append(fail_if=Condition([], 5))
    for error, action in [
        (ConditionFailed("t", 5, 6), RetryAction.SETTLE),
        (ConditionFailed("t", 5, last_number=4), RetryAction.LATER),
        (ConditionFailed("t", 5, last_number=4, history=0), RetryAction.SETTLE),
    ]:
        call = Call(1, request, 0, False, 0, 0.0, None)
        assert judge(call, error, "n1") is RetryAction.SETTLE
        call.may_have_happened = True
        assert judge(call, error, "n1") is action


def test_a_failed_check_settles_nothing_without_event_ids() -> None:
    request = append_request("appends", [(STREAM, [], 1)], marks=[Mark("m", 1, 0)], compress=False)
    error = WrongExpectedVersion(STREAM, 1, 2)
    assert not settles(error, request)
    assert settles(error, request._replace(parts=append().parts))
