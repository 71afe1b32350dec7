"""A step fetches a bounded amount of entries, wherever the records of a request's streams lie."""

import json
from itertools import chain
from uuid import uuid4

import pytest

from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.consumer_groups.host import GroupHost
from allsource.cluster.protocol.requests import (
    AppendRequest,
    ListStreams,
    ReadDeleted,
    ReadLag,
    ReadPartition,
    ReadStream,
    ReadTag,
)
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.metrics import LockFreeMetrics
from allsource.node.requests.context import ReadContext
from allsource.node.requests.read.reads import Reads
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.appends.append import AppendPart, deletion_request
from allsource.storage.model.chunks import pack_events, unpack_chunk
from allsource.storage.model.cleanup.retention_sizes import PrefixSize
from allsource.storage.model.cleanup.scavenge import Scavenge
from allsource.storage.model.deletion.deleted_parts import DeletedPart, Remembered
from allsource.storage.model.deletion.deletions import (
    Deletion,
    DeletionState,
    deletion,
    erasure,
    truncation,
)
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.deletion.stored_errors import REMOVED
from allsource.storage.model.errors import StreamDeleted, TooLarge
from allsource.storage.model.events import NewEvent
from allsource.storage.model.expected import ANY
from allsource.storage.model.labels import Condition, Match
from allsource.storage.model.partition import GROUPS
from allsource.storage.model.queries import append_request
from allsource.storage.model.reads.finding import FindEvents, Scope
from allsource.storage.model.stream_names.groups import PARKED
from allsource.storage.reading.answers import Pages
from allsource.storage.reading.runs import WORK_BYTES_MAX
from allsource.storage.reading.timers import timers_at
from tests.node.requests.read_path import Core
from tests.node.requests.write_path import P, WritePath
from tests.storage.timer_contract import event, timer

STREAMS = [f"{{a}}-{number:02}" for number in range(60)]
LINKS = f"{GROUPS}g/parked"
STEP_MAX = 5 << 20
"""The entry memory that a step may fetch. The large entries of `STREAMS` have three times as much."""


def request(streams=STREAMS, events=1, **options) -> AppendRequest:
    parts = [StreamAppend(stream, [event() for _ in range(events)], **options) for stream in streams]
    return append_request("appends", parts, compress=False)


def large(stream: str = "large") -> AppendRequest:
    parts = [StreamAppend(stream, [NewEvent("Large", bytes(250_000), encoding=1)])]
    return append_request("appends", parts, compress=False)


def removal(command: Deletion) -> AppendRequest:
    return deletion_request(command, uuid4().bytes, 1)


class Node(WritePath):
    """A node whose clock advances only while it fetches entries."""

    def __init__(self, **options) -> None:
        super().__init__(**options)
        self.pages = Pages(self.storage, self.entries, self.limits)
        self.fetched: list[int] = []
        entries_at = self.storage.entries_at

        def counting(*asked):
            entries = entries_at(*asked)
            self.fetched += [entry.memory_bytes for entry in entries]
            self.now += sum(entry.memory_bytes for entry in entries) // 300
            return entries

        self.storage.entries_at = counting
        self.step_max = STEP_MAX

    def turn(self) -> bool:
        self.fetched.clear()
        has_more = super().turn()
        assert sum(self.fetched) <= self.step_max
        return has_more

    def store(self, *requests: AppendRequest, user: str = "") -> list:
        answers = [self.ask(each, 1 << 40, user)[1] for each in requests]
        while not all(answers):
            self.settle()
        return [each[0] for each in answers]

    def scatter(self, requests) -> None:
        """Store each request in a large entry of its own, and empty the writer's caches."""
        for each in requests:
            self.store(each, large())
        self.depose()
        self.lead_again()

    def read(self, read, between=lambda: None, deadline_us=1 << 40):
        """The response to a read. `between` runs in each pause."""
        return self.read_all([read], between, deadline_us)[0]

    def read_all(self, every, between=lambda: None, deadline_us=1 << 40):
        """The responses to one caller's reads, in the order in which they are sent."""
        core, callbacks, answers = Core(), [], []
        groups = GroupHost(self.pages, 1, lambda partition: 1, lambda: self.now)
        reads = Reads(
            core,
            self.pages,
            groups,
            Instruments(LockFreeMetrics()),
            retry=answers.append,
            now_us=lambda: self.now,
            scheduler=TimeSlices(callbacks.append, lambda: self.now, budget_us=0),  # one step per slice
        )
        core.commit = self.core.commit
        end_us = self.now + deadline_us
        contexts = [ReadContext(read, P, self.now, end_us, False, answers.append) for read in every]
        for context in contexts:
            reads.local(context)
        for _ in range(100):
            self.fetched.clear()
            callbacks.pop(0)()
            assert sum(self.fetched) <= self.step_max
            if len(answers) == len(every):
                return answers
            between()
            for context in contexts if self.now > end_us else ():
                context.expire()
            core.commit = self.core.commit
        raise AssertionError("the read does not advance")

    def run(self, steps) -> None:
        self.fetched.clear()
        for _ in chain(steps, [None]):
            assert sum(self.fetched) <= self.step_max
            self.fetched.clear()


def with_scattered(command, first: AppendRequest | None = None) -> Node:
    node = Node()
    node.store(first or request(events=2))
    node.scatter(removal(command(stream)) for stream in STREAMS)
    return node


def truncated(stream: str) -> Deletion:
    return truncation(stream, 2)


@pytest.mark.parametrize("user", ["", "with a quota"])
def test_few_cancellations_of_scattered_timers(user):
    node = Node(tag_bytes=1 << 30)
    node.scatter(request([stream], timers=[timer("t")]) for stream in STREAMS)
    node.store(request(cancel_timers=["t"]), user=user)
    assert not any(timers_at(node.storage, P, stream)[0].pending for stream in STREAMS)


@pytest.mark.parametrize("command", [truncated, deletion])
def test_an_append_to_streams_with_scattered_deletions_keeps_its_place(command):
    node = with_scattered(command)
    results = node.store(request(STREAMS[-1:]), request(), request(STREAMS[-1:]))
    assert [result.streams[-1].first_version for result in results] == [3, 4, 5]


def test_checks_of_streams_with_scattered_deletions():
    node = with_scattered(lambda stream: deletion(stream, forever=stream == STREAMS[-1]))
    parts = [StreamAppend("{a}", [event()]), *[StreamAppend(stream, [], 0) for stream in STREAMS]]
    assert isinstance(node.store(append_request("appends", parts, compress=False))[0], StreamDeleted)


@pytest.mark.parametrize("survives", [False, True])
def test_a_retry_of_an_append_with_scattered_deletions(survives):
    first = request([*STREAMS, *["{a}-kept"] * survives])
    node = with_scattered(deletion, first)
    node.clock._deduplication_window_us = 1
    node.wall_us += 1000
    assert node.store(first)[0].duplicate == survives


def test_a_condition_and_a_query_over_scattered_erasures():
    node = with_scattered(erasure, request(labels=["l"]))
    query = (Match(["l"]),)
    assert node.store(request(["{a}"])._replace(condition=Condition(query)))[0].streams
    number = 1
    while number:
        page = node.read(ReadTag("a", number, query=query))
        assert not page.slices
        number = page.next_from


def test_searches_and_reads_over_large_events():
    node, query = Node(), (Match(types=["Absent"]),)
    node.store(*[large("{a}") for _ in STREAMS])
    assert node.store(request(["{a}"])._replace(condition=Condition(query)))[0].streams
    assert not node.read(ReadTag("a", query=query)).next_from
    node.store(*[large("{a}") for _ in STREAMS])
    assert node.read(ReadTag("a", query=query)).next_from > len(STREAMS)


@pytest.mark.parametrize("forward", [True, False])
@pytest.mark.parametrize(("command", "left"), [(truncated, STREAMS), (deletion, [])])
@pytest.mark.parametrize("of_tag", [True, False])
def test_pages_over_scattered_deletions_miss_nothing(forward, command, left, of_tag):
    node, last = with_scattered(command), 2 * len(STREAMS)
    number, streams, deleted = 1 if forward else last, [], 0
    while 1 <= number <= last:
        read = ReadTag("a", number) if of_tag else ReadPartition(P, number)
        page = node.read(read._replace(forward=forward))
        streams += [piece.stream for piece in page.slices if piece.stream in STREAMS]
        number, deleted = page.next_from, deleted + page.deleted
    assert (streams, deleted) == (left if forward else left[::-1], last - len(left))


@pytest.mark.parametrize("forward", [True, False])
@pytest.mark.parametrize("limit", [50, 60])
@pytest.mark.parametrize(
    "read", [ReadTag("a"), ReadTag("a", query=(Match(["l"]),)), ReadPartition(P), FindEvents(P, ("l",))]
)
def test_one_page_reaches_its_limit_while_deletions_commit(read, limit, forward):
    node = with_scattered(truncated, request(events=2, labels=["l"]))
    if isinstance(read, ReadPartition) and not forward:
        read = read._replace(from_position=2 * len(STREAMS))
    page = node.read(
        read._replace(limit=limit, forward=forward),
        lambda: node.store(request(["other"]), removal(deletion("other"))),
    )
    assert [event.stream for event in page.events()] == (STREAMS if forward else STREAMS[::-1])[:limit]


@pytest.mark.parametrize("forward", [True, False])
def test_the_last_number_of_a_page_excludes_appends_during_its_steps(forward):
    node = with_scattered(erasure, request())
    page = node.read(ReadTag("a", forward=forward), lambda: node.store(request(["{a}"])))
    assert (len(page.events()), page.last_number, page.next_from) == (len(STREAMS), len(STREAMS), 0)


def test_a_page_passes_over_thousands_of_deleted_parts():
    node = Node()
    for _ in range(50):
        node.store(request())
    node.store(*[removal(deletion(stream)) for stream in STREAMS], request(["{a}"]))
    page = node.read(ReadPartition(P, prefix="{a}"))
    assert (len(page.events()), page.deleted) == (1, 50 * len(STREAMS))


def test_a_restricted_search_does_not_disclose_where_it_paused():
    node = Node()
    node.store(request(["seen"], labels=["l"]))
    for _ in range(100):
        node.store(request(["hidden"], labels=["l"]), large())
    page = node.read(FindEvents(P, ("l",), scope=Scope(("seen",), (), (), ())))
    assert (len(page.events()), page.next_from) == (1, 2)


def test_a_page_that_would_miss_its_deadline_is_returned_in_part():
    node = with_scattered(erasure, request())

    def wait() -> None:
        node.now += 9_000_000

    page = node.read(ReadTag("a"), wait, 10_000_000)
    assert page.next_from == len(page.events()) + 1 > 1


@pytest.mark.parametrize(("count", "deadline_us"), [(1, 30_000), (8, 250_000)])
def test_costly_pages_advance_within_a_short_timeout(count, deadline_us):
    node = with_scattered(deletion)

    def empty_the_caches() -> None:
        node.store(request(["other"]), removal(deletion("other")))

    pages = node.read_all([ReadTag("a")] * count, empty_the_caches, deadline_us)
    assert all(page.deleted for page in pages)


def test_a_page_that_misses_its_deadline_reports_a_timeout():
    node = with_scattered(deletion)

    def wait() -> None:
        node.now += 2_000_000

    error = node.read(ReadTag("a"), wait, 1_000_000)
    assert (error.code, error.details["reason"]) == ("unavailable", "timeout")


def test_an_ordered_read_returns_after_one_step():
    page = with_scattered(deletion).read(ReadPartition(P, ordered=True))
    assert page.next_from == page.deleted + 1 < len(STREAMS)


def test_a_cheap_read_passes_the_costly_pages_of_its_caller():
    node = with_scattered(erasure, request())
    cheap, *costly = node.read_all([ReadTag("a"), ReadTag("a"), ReadTag("none")])
    assert [len(page.events()) for page in (cheap, *costly)] == [0, len(STREAMS), len(STREAMS)]


def test_a_scan_that_finds_nothing_decodes_little_beyond_its_limit():
    node, decoded = Node(), []
    for _ in range(40):
        node.store(request(labels=[f"{number:0100}" for number in range(8)]))
    entries = node.storage.entries

    def counting(*asked):
        decoded.extend(found := entries(*asked))
        return found

    node.storage.entries = counting
    assert not node.read(ReadPartition(P, prefix="absent")).slices
    assert sum(entry.memory_bytes for entry in decoded) < 2 * STEP_MAX


def test_one_listing_reaches_its_limit():
    page = with_scattered(truncated).read(ListStreams(P, "{a}", limit=50))
    assert ([info.stream for info in page.infos()], page.next_after) == (STREAMS[:50], STREAMS[49])


@pytest.mark.parametrize("survives", [False, True])
def test_the_expiry_of_a_wide_append_is_checked_in_steps(survives):
    node = with_scattered(deletion, request([*STREAMS, *["{a}-kept"] * survives]))
    node.pages = Pages(node.storage, node.entries, node.limits, lambda: 1 << 60)
    page = node.read(ReadDeleted(P, 1, len(STREAMS)))
    assert ([stream for stream, _ in page.parts], page.next_from) == (STREAMS * survives, 0)


def test_a_listing_over_scattered_deletions_misses_nothing():
    node = with_scattered(truncated)
    pages = [node.read(ListStreams(P, "{a}", limit=100))]
    while pages[-1].next_after:
        pages.append(node.read(ListStreams(P, "{a}", pages[-1].next_after, 100)))
    listed = [(info.stream, info.first_version) for page in pages for info in page.infos()]
    assert listed == [(stream, 2) for stream in STREAMS]


def test_the_deleted_parts_of_scattered_deletions():
    node, number, streams = with_scattered(deletion), 1, []
    while number:
        page = node.read(ReadDeleted(P, number, 2 * len(STREAMS)))
        number, streams = page.next_from, streams + [stream for stream, _ in page.parts]
    assert streams == STREAMS


def test_a_lag_over_scattered_deletions_is_an_estimate():
    node = with_scattered(deletion)
    node.step_max = 2 * STEP_MAX  # it also fetches samples
    assert not node.read(ReadLag(P, 0, prefix="{a}")).is_exact


def test_an_entry_with_many_deletions_is_fetched_once():
    node = Node()
    node.store(request(events=2))
    node.store(*[removal(truncation(stream, before)) for before in (1, 2) for stream in STREAMS])
    infos = node.read(ListStreams(P, "{a}", limit=100)).infos()
    assert ([info.first_version for info in infos], len(node.fetched)) == ([2] * len(STREAMS), 1)


def test_the_writer_forgets_the_deletions_of_a_lost_entry():
    node = Node()
    node.store(request())
    for asked in (removal(deletion(STREAMS[0])), request(STREAMS[:1])):
        node.ask(asked)
        node.turn()
    node.depose()
    node.truncate(2)
    node.lead_again()
    node.store(removal(deletion(STREAMS[0], forever=True)))
    assert isinstance(node.store(request(STREAMS[:1]))[0], StreamDeleted)


@pytest.mark.parametrize("read", [ReadTag("a"), ReadPartition(P, prefix="{a}"), FindEvents(P, ("l",))])
def test_a_page_survives_scavenging_during_a_pause(read):
    node = Node()
    for stream in STREAMS:
        node.store(request([stream], events=2, labels=["l"]))
    node.scatter(removal(truncated(stream)) for stream in STREAMS)
    doomed = STREAMS[30:]

    def scavenge() -> None:
        while doomed:
            node.store(removal(deletion(doomed.pop())))
        list(Scavenge(node.storage, P, node.core.commit, 1 << 60).steps())

    assert [event.stream for event in node.read(read, scavenge).events()] == STREAMS[:30]


def test_retention_measures_a_wide_append_in_steps():
    node, policy = with_scattered(truncated), RetentionPolicy("{a}", max_bytes=1)
    size, interrupted = (PrefixSize(node.storage, (policy,), policy) for _ in range(2))
    bounds = {P: node.core.commit}
    node.run(size.measure(bounds))
    node.run(size.cuts())
    next(interrupted.measure(bounds))
    node.run(interrupted.measure(bounds))
    assert size.total == interrupted.total > 0


@pytest.mark.parametrize("kept", [0, 10])
def test_scavenging_looks_up_the_states_of_a_wide_append_in_steps(kept):
    node = with_scattered(truncated, request([*STREAMS, *[f"{{a}}-kept-{n}" for n in range(kept)]], 2))
    scavenge = Scavenge(node.storage, P, node.core.commit, 0)
    node.run(scavenge.steps())
    assert scavenge.rewritten_entries


@pytest.mark.parametrize("survives", [False, True])
def test_an_imported_deletion_checks_the_expiry_of_known_ids_in_steps(survives):
    node = with_scattered(deletion, request([*STREAMS, *["{a}-kept"] * survives]))
    node.clock._deduplication_window_us = 1
    node.wall_us += 1000
    known = node.core.log[0].parts[0].first_id
    remembered = Remembered((DeletedPart(2, 1, known, ("T",)),), 0)
    node.store(removal(Deletion("delete", "copy", skip_to=3))._replace(remembered=remembered))
    versions = [part.first_version for part in node.core.log[-1].parts if part.stream == "copy"]
    assert versions == ([1, 3] if survives else [1, 2, 3])


def links(parked, padding: int = 0) -> AppendRequest:
    """The append that parks the events with these streams and versions."""
    events = [
        NewEvent.json(
            PARKED, {"error": "e", "stream": stream, "version": version, "position": 1, "x": "x" * padding}
        )
        for stream, version in parked
    ]
    return AppendRequest((AppendPart(LINKS, ANY, pack_events(events)),))


def test_the_errors_of_a_full_chunk_are_removed_without_growing_it():
    (chunk,) = links([("s", 1)] * 256, 130).parts[0].chunks
    blanked = DeletionState(erased=((1, 256),), errors_only=True).blanked(chunk, 1)
    assert [json.loads(each[2])["error"] for each in unpack_chunk(blanked)] == [""] * 256


@pytest.mark.parametrize("forward", [True, False])
@pytest.mark.parametrize("read", [ReadStream(LINKS), ReadPartition(P, prefix=LINKS)])
def test_links_to_streams_with_scattered_deletions_are_served_in_steps(read, forward):
    node, parked = with_scattered(truncated), [(stream, at) for stream in STREAMS for at in (1, 2)]
    start = node.core.log[-1].next_position
    node.store(links(parked))
    if forward and isinstance(read, ReadPartition):
        read = read._replace(from_position=start)
    events = node.read(read._replace(forward=forward, limit=100)).events()
    expected = [
        (at + 1, start + at, stream, REMOVED if version == 1 else "e")
        for at, (stream, version) in enumerate(parked)
    ]
    served = [(each.version, each.position, each.json()["stream"], each.json()["error"]) for each in events]
    assert served == (expected if forward else expected[::-1])[:100]


@pytest.mark.parametrize("forward", [True, False])
@pytest.mark.parametrize("padding", [0, 130])
def test_many_links_that_grow_without_their_errors_are_served_in_steps(padding, forward):
    node, pauses = Node(), []
    node.store(request(["s"]), removal(erasure("s")), links([("s", 1)] * 2000, padding))
    page = node.read(ReadStream(LINKS, limit=2000, forward=forward), lambda: pauses.append(1))
    assert [each.version for each in page.events()] == sorted(range(1, 2001), reverse=not forward)
    assert pauses


def test_small_entries_do_not_make_a_page_fetch_many_large_ones():
    node, size = Node(), 1_000_000
    for data in [b"x"] * 16 + [bytes(size)] * 24:
        parts = [StreamAppend("{a}", [event()]), StreamAppend("{a}-b", [NewEvent("T", data, encoding=1)])]
        node.store(append_request("appends", parts, compress=False))
    node.step_max = WORK_BYTES_MAX + size
    first = node.read(ReadStream("{a}"))
    rest = node.read(ReadStream("{a}", first.next_from))
    assert [each.version for each in first.events() + rest.events()] == list(range(1, 41))


def test_an_imported_deletion_is_not_measured_again_for_each_part(monkeypatch):
    parts, measured = tuple(DeletedPart(n, 1, uuid4().bytes, ("T",)) for n in range(1, 51)), []
    monkeypatch.setattr(DeletedPart, "size", property(lambda part: measured.append(part) or 35))
    asked = removal(Deletion("delete", "copy", skip_to=50))._replace(remembered=Remembered(parts, 0))
    assert Node().store(asked)[0].streams
    assert len(measured) < 10 * len(parts)


def test_an_imported_deletion_has_no_more_types_than_one_append_can_have():
    parts = tuple(DeletedPart(n, 1, uuid4().bytes, ("T",) * 50_001) for n in (1, 2))
    asked = removal(Deletion("delete", "copy", skip_to=2))._replace(remembered=Remembered(parts, 0))
    assert isinstance(Node().store(asked)[0], TooLarge)


def test_streams_that_were_truncated_in_another_order_share_the_fetches_of_their_states():
    node, streams = Node(), [f"{{a}}-{number:0100}" for number in range(3000)]
    node.store(*[request(streams[at : at + 1000]) for at in range(0, 3000, 1000)])
    for at in range(30):
        node.store(*[removal(truncated(stream)) for stream in streams[at::30]])
    view = node.pages.deletions.at(P, node.core.commit)
    node.fetched.clear()
    assert all(view.state_of(stream).first_version == 2 for stream in streams[:90])
    assert len(node.fetched) == 30
