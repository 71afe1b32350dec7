"""Redaction: what responses hide from a user, namely system streams and the sizes of the data."""

import pytest

from allsource.cluster.protocol.requests import (
    ChunkSlice,
    ClusterView,
    DescribeCluster,
    ListStreams,
    PartitionPage,
    ReadPartition,
    Request,
    Result,
    StreamsPage,
)
from allsource.node.admission.grants import Grant
from allsource.node.admission.redaction import HIDDEN_STREAM, HIDDEN_TYPE, redacting
from allsource.node.admission.users import User
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.events import NewEvent
from allsource.storage.model.stream_names.namespaces import Namespace
from tests.node.users import grant

READER, OPERATOR, ADMINISTRATOR = (User("one", grants=(grant(role),)) for role in ("read", "ops", "admin"))
ANYBODY = User("(the clients' key)", is_superuser=True)


def shown(user: User, asked: Request, answer: Result) -> Result:
    """Return the part of the response that the user receives."""
    told: list[Result | AllsourceError] = []
    redacting(user, asked, told.append)(answer)
    [one] = told
    assert not isinstance(one, AllsourceError)
    return one


def run(stream: str, position: int, *words: str) -> ChunkSlice:
    [chunk] = pack_events([NewEvent.json("Said", word) for word in words])
    return ChunkSlice(stream, 5, position, 0, 1, 0, chunk.count, chunk)


PAGE = PartitionPage(
    3, 4, 5, True, (run("order-1", 1, "a"), run("$group/billing", 2, "b", "c"), run("x", 4, "d"))
)


def test_a_partition_read_hides_system_streams() -> None:
    """Every position is still present, because subscribers count positions."""
    page = shown(READER, ReadPartition(3, 1, 10), PAGE)
    assert isinstance(page, PartitionPage)
    events = page.events()
    assert [event.position for event in events] == [1, 2, 3, 4]
    assert [event.stream for event in events] == ["order-1", HIDDEN_STREAM, HIDDEN_STREAM, "x"]
    assert [event.json() for event in events] == ["a", None, None, "d"]
    assert {event.type for event in events[1:3]} == {HIDDEN_TYPE}
    assert len({event.id for event in events[1:3]} & {event.id for event in PAGE.events()}) == 0


@pytest.mark.parametrize("user", [OPERATOR, ANYBODY])
def test_nothing_is_hidden_from_an_authorized_user(user: User) -> None:
    assert shown(user, ReadPartition(3, 1, 10), PAGE) == PAGE


def test_an_explicit_read_of_system_streams_is_not_redacted() -> None:
    assert shown(READER, ReadPartition(3, 1, 10, prefix="$group/billing"), PAGE) is PAGE


def test_system_streams_are_not_listed() -> None:
    infos = tuple(StreamInfo(name, 3, 1, 1, 1) for name in ("$audit", "$group/billing"))
    page = shown(READER, ListStreams(3), StreamsPage(3, infos, "$group/billing"))
    assert isinstance(page, StreamsPage)
    assert page.streams == ()
    assert "$group/" < page.next_after < "%", "the next page begins behind all of them"


VIEW = ClusterView(
    {
        "stored_bytes": 7,
        "nodes": [{"id": "n1"}],
        "partitions": [
            {"partition": 0, "owner": "n1", "commit_index": 8, "last_position": 9, "damaged": None}
        ],
        "moves": [{"partition": 0, "catching_up": [{"node": "n2", "missing_entries": 10}]}],
    }
)


def test_a_user_sees_leaders_but_not_sizes() -> None:
    view = shown(READER, DescribeCluster(), VIEW)
    assert isinstance(view, ClusterView)
    assert view.value["partitions"][0]["owner"] == "n1"
    assert not {"7", "8", "9", "10"} & set(str(view.value).replace("}", ",").replace(",", " ").split())


@pytest.mark.parametrize("user", [OPERATOR, ADMINISTRATOR, ANYBODY])
def test_operators_see_the_progress_of_moves(user: User) -> None:
    assert shown(user, DescribeCluster(), VIEW) is VIEW


@pytest.mark.parametrize(
    ("granted", "visible", "warnings"),
    [
        (Grant.within(Namespace("shop", ("shop-", "cart-")), ["consume"]), ["shop"], []),
        (Grant(frozenset({"append"}), streams=("c*",)), ["crm"], []),
        (Grant(frozenset({"read"}), streams=("crm-1*",)), [], []),
        (grant("read"), ["shop", "crm"], []),
        (grant("ops"), ["shop", "crm"], ["namespace"]),
    ],
)
def test_a_user_sees_only_the_namespaces_that_its_grants_cover(granted, visible, warnings):
    namespaces = [{"name": "shop", "prefixes": ["shop-", "cart-"]}, {"name": "crm", "prefixes": ["crm-"]}]
    whole = ClusterView({**VIEW.value, "namespaces": namespaces, "warnings": [{"kind": "namespace"}]})
    view = shown(User("one", grants=(granted,)), DescribeCluster(), whole).value
    assert [each["name"] for each in view["namespaces"]] == visible
    assert [each["kind"] for each in view["warnings"]] == warnings
