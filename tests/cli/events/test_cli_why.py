"""`why` prints an event's causes and effects, and gaps where it cannot."""

import json
from uuid import uuid4

import pytest

from allsource import Event, NewEvent
from allsource.cli.app import run
from allsource.cli.events.cause_tree import effects_of
from allsource.common.appending.contexts import only
from allsource.storage.model.appends.append_context import caused_by
from allsource.testing.node import MemoryNode
from tests.node.users import grant, listed, token_of, write_users


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    users = tmp_path_factory.mktemp("why") / "users.yaml"
    write_users(users, listed("ada", [grant("read", streams="open-*")]))
    with MemoryNode(partitions=4, users_file=users) as node:
        yield node


@pytest.fixture(scope="module")
def client(node):
    with node.blocking_client(timeout_s=60) as client:
        yield client


@pytest.fixture
def add(client):
    def add(stream, cause=None, *, id=None, labels=(), **metadata):
        """Append an event as a handler of `cause` would. `metadata` can replace the keys of the link."""
        with only(cause and caused_by(cause)):
            client.append(stream, NewEvent.json("T", None, metadata or None, id), labels=labels)
        return client.read_stream(stream, backward=True, limit=1).events[0]

    return add


def outline(printed):
    """The lists of the JSON output that are not empty. An event is its stream, a gap is its reason, and an
    indirect effect is the path that leads to it."""

    def paths(rows):
        path = []
        for row in rows:
            name = row["gap"]["reason"] if "gap" in row else row["event"]["stream"]
            path = [*path[: row.get("depth", 1) - 1], name]
            yield " -> ".join(path)

    found = json.loads(printed)
    return {key: list(paths(found[key])) for key in ("causes", "effects", "possible_effects") if found[key]}


def why(cli, event, *options):
    status, printed = cli("why", event.stream, event.version, "--json", *options)
    assert status == 0, printed
    return outline(printed)


@pytest.mark.parametrize("metadata", [{}, {"correlation_id": "request-7"}])
def test_it_shows_the_causes_and_only_the_events_own_effects(cli, add, metadata):
    a = add("a", **metadata)
    b, c = add("b", a), add("c", a)
    d = add("d", b)
    add("e", c)
    add("f", add("unrelated", **metadata))
    assert why(cli, a) == {"effects": ["b", "b -> d", "c", "c -> e"]}
    assert why(cli, b) == {"causes": ["a"], "effects": ["d"]}
    assert why(cli, d) == {"causes": ["a", "b"]}


def test_erased_and_deleted_events_are_gaps(cli, add, client):
    a = add("a")
    b = add("b", a)
    lost = [add(stream, b) for stream in ("erased", "deleted", "forever", "truncated")]
    last = [add("z", cause) for cause in lost]
    add("truncated")
    client.erase("erased")
    client.delete("deleted")
    client.delete("forever", forever=True)
    client.truncate("truncated", before=2)
    assert [why(cli, each)["causes"] for each in last] == [["a", "erased"], *[["a", "deleted"]] * 3]
    gaps = ["erased", "erased -> z", *["deleted", "deleted -> z"] * 3]
    assert why(cli, a) == {"effects": ["b", *gaps]}
    assert why(cli, b) == {"causes": ["a"], "possible_effects": gaps}
    client.erase("a", versions=[a.version])
    assert why(cli, a) == {"effects": ["b", *gaps]}
    assert [cli("why", *place)[0] for place in [("deleted", 1), ("truncated", 1), ("z", 99)]] == [1] * 3


def test_a_cause_that_the_user_may_not_read_is_a_gap(node, add, tmp_path, capsys):
    first = add("open-first")
    add("open-last", add("closed", first, actor="secret"))
    (key := tmp_path / "token").write_text(token_of("ada").text)
    for stream, expected in [
        ("open-last", {"causes": ["open-first", "hidden"]}),
        ("open-first", {"effects": ["hidden", "hidden -> open-last"]}),
    ]:
        assert run(["why", stream, "1", "--json", "--node", node.address, "--secret-file", str(key)]) == 0
        printed = capsys.readouterr().out
        assert outline(printed) == expected
        assert "secret" not in printed


def test_a_cause_without_its_place_is_found_by_its_id(cli, add):
    a = add("a")
    unlabelled = add("b", causation_id=str(a.uuid).upper(), correlation_id=str(a.uuid))
    c = add("c", unlabelled, causation_version=10**6)
    assert why(cli, c) == {"causes": ["a", "b"]}
    assert why(cli, a) == {"effects": ["b", "b -> c"]}


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"causation_id": None}, ""),
        ({"causation_id": {"a": []}}, "invalid"),
        ({"causation_id": "command-7"}, "invalid"),
        ({"causation_stream": "\x1b[2J"}, "unplaced"),
        ({"causation_stream": ["junk"]}, "unplaced"),
        ({"causation_stream": "$unknown"}, "deleted"),
        *[({"causation_version": version}, "unplaced") for version in (0, -1, True, "1", 1.5, 10**30)],
        ({"causation_version": 2**53 - 1}, "deleted"),
        ({"correlation_id": ["x"]}, "replaced"),
    ],
)
def test_junk_ends_the_chain(cli, add, keys, reason):
    link = {"causation_id": str(uuid4()), "causation_stream": "junk", "causation_version": 1}
    event = add("junk", **{**link, **keys})
    assert why(cli, event) == ({"causes": [reason]} if reason else {})
    assert cli("why", "junk", event.version)[0] == 0


def test_a_cycle_ends(cli, add):
    one, two = uuid4(), uuid4()
    keys = {"correlation_id": "cycle", "labels": ["correlation:cycle"]}
    first = add("one", id=one, causation_id=str(two), **keys)
    add("two", id=two, causation_id=str(one), **keys)
    assert why(cli, first) == {"causes": ["cycle", "two"], "effects": ["two"]}


def test_text_stays_text(cli, add, client):
    cause = add("text\u202e", **{"\x1b[2J": "\x9b1m", "long": "x" * 10_000})
    with only(caused_by(cause)):
        client.append("binary", NewEvent("T", metadata=b"\x1b[2J\xff"))
    effect = add("effect", cause, correlation_id="another")
    for place in [(cause.stream, 1), ("binary", 1), ("effect", effect.version)]:
        for options in [(), ("--json",)]:
            status, printed = cli("why", *place, *options)
            assert status == 0
            assert printed.replace("\n", "").isprintable()
    printed = cli("why", cause.stream, 1)[1]
    assert "another correlation" in printed
    assert len(printed) < 1000


def test_a_limit_is_reported_and_the_first_cause_is_still_shown(cli, add):
    chain = [add("start")]
    for _ in range(14):
        chain.append(add("tick", chain[-1]))
    assert why(cli, chain[-1], "--limit", 2)["causes"] == ["start", "limit", "tick", "tick"]
    assert why(cli, chain[0], "--limit", 2)["effects"] == ["tick", "tick -> tick"]
    for limit, is_cut in [(13, True), (14, False)]:
        for event in (chain[0], chain[-1]):
            assert ("--limit" in cli("why", event.stream, event.version, "--limit", limit)[1]) is is_cut
    assert json.loads(cli("why", "start", 1, "--limit", 13, "--json")[1])["more_effects"]
    assert "[14] " in cli("why", "start", 1)[1]


def test_a_tree_can_be_thousands_deep():
    chain = [Event("s", 1, 0, 1, 0, uuid4().bytes, "T", b"1", b"", 0)]
    for _ in range(5000):
        metadata = json.dumps({"causation_id": str(chain[-1].uuid)}).encode()
        chain.append(chain[-1]._replace(id=uuid4().bytes, metadata=metadata))
    assert effects_of(chain[0], chain[1:], []) == (list(enumerate(chain))[1:], [])
