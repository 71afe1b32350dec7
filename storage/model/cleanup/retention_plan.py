"""Turns retention policies into truncations, in short steps over a `Storage`.

A *round* applies every policy once. It examines the streams that can have exceeded a limit since the last
round (`retention_cursor`), and finds a stream's new first version by a binary search in its index. It takes
their names from the log, or lists the heads under the prefix if that is cheaper. All that the planner keeps
or stores is a cache, so a round can be abandoned at any step. Another can continue from its `Progress`.

A round postpones a small excess (rule 108), unless it is `exact`.

For example, a stream has the versions 1-150, and its policy has `max_count=100`. The round yields an
`Expired` that truncates before version 51. If the policy waits for consumer groups, and one has handled
only 1-30, it truncates before 31, and 20 events are *held*. A group also holds an event that it has
*parked*: set aside after a failure, for a later retry.

A `bound` is the last log index to consider. A *slice* is the index row for one append's events in a stream.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import NamedTuple

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.cleanup.pace import UNPACED, Pace
from allsource.storage.model.cleanup.retention_cache import RetentionCache
from allsource.storage.model.cleanup.retention_cursor import Cursor, Extent, NextCursor
from allsource.storage.model.cleanup.retention_sizes import PlannedLog, PrefixSize, RetentionLog
from allsource.storage.model.deletion.retention import Policies, RetentionPolicy, StoredPolicies, policy_for
from allsource.storage.model.deletion.views import state_at
from allsource.storage.model.entry import Entry, Mark
from allsource.storage.model.log import MarkAt, StreamHead, StreamSlice
from allsource.storage.model.partition import POLICY_STREAM, partition_of
from allsource.storage.model.stream_names.groups import is_in_scope, mark_of_group, prefix_mark, scope_mark
from allsource.storage.model.stream_names.prefixes import PREFIXES_MAX

SLACK = 10
"""A round tolerates an excess of one part in this many."""
DELAY_MAX_US = 3_600_000_000
"""The longest that a round postpones expired events, or waits after the last append."""
PAUSE_MIN_US = 2_000_000
"""The shortest time without appends that counts as a pause of the writers."""
_STREAMS_AT_ONCE = 128
_PAGE_BYTES = 64 << 10
_CACHED_TIMES = 4096
_SAMPLES = 4
_HEAD_BYTES = 2 << 10
"""Reading this much of the log costs about as much as listing one head."""


# -- what has expired, and what groups hold back


class GroupPosition(NamedTuple):
    """A consumer group that has handled a partition up to `position`."""

    group: str
    position: int
    scope: int = 0
    """The prefix of the streams that it follows, as a length and a checksum; 0 for all streams."""
    generation: int = 0
    """The generation of its mark. Within one generation, the scope stays and the position only grows."""
    parked: Mapping[str, Sequence[int]] = {}
    """By stream, the versions of its parked events, ascending."""
    prefixes: tuple[int, ...] = ()
    """If it has several prefixes, the scope of each."""
    within: tuple[str, ...] = ("",)
    """The prefixes that its filter allows, whatever its marks say (rule 148)."""

    def may_need(self, stream: str) -> bool:
        """Whether the group may need the events of this stream."""
        scopes = self.prefixes or (self.scope,)
        return stream.startswith(self.within) and any(is_in_scope(stream, scope) for scope in scopes)


def position_in(
    mark_named: Callable[[str], Mark | MarkAt | None], group: str, within: tuple[str, ...]
) -> GroupPosition:
    """A group as a partition's marks describe it, without its parked events."""
    mark = mark_named(mark_of_group(group))
    if mark is None:
        return GroupPosition(group, 0, within=within)

    def scope_in(name: str) -> int | None:
        """A scope is stored as the position of a mark. One of another generation is outdated."""
        stored = mark_named(name)
        return stored.position if stored is not None and stored.generation == mark.generation else None

    scope = scope_in(scope_mark(group)) or 0
    prefixes = []
    for number in range(PREFIXES_MAX):
        if (prefix := scope_in(prefix_mark(group, number))) is None:
            break
        prefixes.append(prefix)
    return GroupPosition(
        group, mark.position, scope, mark.generation, prefixes=tuple(prefixes), within=within
    )


class Expired(NamedTuple):
    """The events of one stream that exceed the limits of the policy for `prefix`."""

    partition: int
    stream: str
    prefix: str
    before: int
    """The first version that stays."""
    events: int
    """How many events the truncation deletes."""
    held: int = 0
    """How many more must wait for the consumer group `held_by`."""
    held_by: str = ""
    is_parked: bool = False
    """Whether they wait because that group has parked the first of them."""

    @property
    def effect(self) -> Effect:
        """Its share of the policy's effect."""
        streams = int(self.events > 0)
        held_by_parked = self.held if self.is_parked else 0
        return Effect(self.prefix, streams, self.events, self.held, held_by_parked)

    def add_to(self, effects: dict[str, Effect]) -> None:
        """Add its share to the effects, which are by prefix."""
        effects[self.prefix] = effects.get(self.prefix, Effect(self.prefix)).plus(self.effect)


class Hold(NamedTuple):
    """A consumer group keeps `events` expired events of the policy for `prefix` from being deleted. Of
    these, `by_parked` are parked or follow a parked event of their stream."""

    group: str
    prefix: str
    events: int
    by_parked: int = 0


class Effect(NamedTuple):
    """What the policy for `prefix` would delete now, and how many events groups would hold back."""

    prefix: str
    streams: int = 0
    events: int = 0
    held: int = 0
    held_by_parked: int = 0

    def plus(self, other: Effect) -> Effect:
        """The sum of two effects of one policy."""
        return Effect(
            self.prefix,
            self.streams + other.streams,
            self.events + other.events,
            self.held + other.held,
            self.held_by_parked + other.held_by_parked,
        )


class Holds:
    """Sums up what groups hold back."""

    def __init__(self) -> None:
        self._held: Counter[tuple[str, str]] = Counter()
        self._held_by_parked: Counter[tuple[str, str]] = Counter()

    def add(self, expired: Expired) -> None:
        """Count the held events of a stream."""
        if expired.held:
            self._held[expired.held_by, expired.prefix] += expired.held
            if expired.is_parked:
                self._held_by_parked[expired.held_by, expired.prefix] += expired.held

    def listed(self) -> list[Hold]:
        """The sums, by group and prefix."""
        return [
            Hold(group, prefix, events, self._held_by_parked[group, prefix])
            for (group, prefix), events in sorted(self._held.items())
        ]


def slowest_follower(groups: Iterable[GroupPosition], stream: str) -> GroupPosition | None:
    """Of the groups that follow a stream, the one with the lowest position."""
    return min((each for each in groups if each.may_need(stream)), key=attrgetter("position"), default=None)


def held_back(expired: Expired, groups: Sequence[GroupPosition], unhandled: int) -> Expired:
    """The truncation without the events that the groups need. `unhandled` is the stream's first version
    after the position of its `slowest_follower`."""
    first = expired.before - expired.events
    allowed, held_by, is_parked = expired.before, "", False
    for group in groups:
        versions = group.parked.get(expired.stream, ())
        at = bisect_left(versions, first)
        if at < len(versions) and versions[at] < allowed:
            allowed, held_by, is_parked = versions[at], group.group, True
    if unhandled < allowed and (slowest := slowest_follower(groups, expired.stream)):
        allowed, held_by, is_parked = unhandled, slowest.group, False
    held = expired.before - allowed
    return expired._replace(
        before=allowed, events=allowed - first, held=held, held_by=held_by, is_parked=is_parked
    )


def may_need_more(stream: str, planned: Iterable[GroupPosition], current: Iterable[GroupPosition]) -> bool:
    """Whether a group that follows the stream was created, reset, widened or claimed since the plan."""
    generations = {each.group: each.generation for each in planned if stream.startswith(each.within)}
    return any(now.generation != generations.get(now.group) and now.may_need(stream) for now in current)


# -- rounds


class Progress(NamedTuple):
    """How far a round has come. Resuming from any value is safe, even after the policies have changed: it
    only skips streams, which the next complete round examines."""

    policy: int
    """An index into the policies."""
    partition: int = 0
    after: str = ""
    """The last stream that was examined."""


def policies_at(store: RetentionLog, bound: int = NUMBER_MAX) -> StoredPolicies:
    """The policies as of index `bound` of their partition's log."""
    partition = partition_of(POLICY_STREAM, store.partition_count)
    head = store.head(partition, POLICY_STREAM)
    version = head.version if head else 0
    while version and (row := _slice(store, partition, POLICY_STREAM, version)):
        if row.index <= bound:
            entry = store.entries_at(partition, [row.index])[0]
            return StoredPolicies.of(entry.events(POLICY_STREAM)[-1])
        version = row.first_version - 1
    return StoredPolicies()


class RetentionPlanner:
    """Plans the rounds for one set of policies. Create another when the policies change, or when the store
    drops a partition."""

    def __init__(
        self, store: PlannedLog, policies: Policies, pace: Pace = UNPACED, *, saves: bool = True
    ) -> None:
        """Without `saves`, it uses the stored cursors and sizes, but does not update them."""
        self.policies = policies
        self.progress: Progress | None = None
        """The current round has yielded everything before this."""
        self._store = store
        self._pace = pace
        self._read = pace.read
        self._sizes = {
            policy.prefix: PrefixSize(store, policies, policy, pace, saves=saves)
            for policy in policies
            if policy.size
        }
        self._caches = [
            RetentionCache(store, "cursor", Cursor, policies, policy, pace, saves=saves)
            for policy in policies
        ]
        self._cursors: dict[tuple[int, int], tuple[int, Cursor]] = {}
        """By policy and partition: the bound of the last round, and its cursor."""

        @lru_cache(_CACHED_TIMES)
        def time_of(partition: int, index: int) -> int:
            return store.entries_at(partition, [index])[0].timestamp_us

        self._time_of = time_of

    def round(
        self,
        now_us: int,
        bounds: Mapping[int, int],
        *,
        partitions: Collection[int] | None = None,
        groups: Mapping[int, Sequence[GroupPosition]] | None = None,
        exact: bool = False,
        start: Progress | None = None,
        only: RetentionPolicy | None = None,
    ) -> Iterator[Expired | None]:
        """Yield what has expired, and None after each short step. The log may grow between steps.

        `bounds` has the commit index of each partition in the store; all count towards `max_bytes`. The
        round plans for `partitions`, by default all of them. Rounds for `only` one policy each can run side
        by side. Raises `Corrupt`.

        `start` resumes an abandoned round. For the interrupted policy, it skips `max_bytes`: the measured
        sizes may be lost, and rounds that each began by measuring again might never get further.
        """
        for number, policy in enumerate(self.policies):
            if (start is not None and number < start.policy) or (only and only is not policy):
                continue
            resumed = start if start is not None and number == start.policy else None
            self.progress = begin = resumed or Progress(number)
            size_cuts: Mapping[int, int] = {}
            if not resumed and policy.prefix in self._sizes:
                size_cuts = yield from self._size_cuts(policy, bounds, now_us, exact=exact)
            for partition in bounds if partitions is None else partitions:
                waits_for = groups.get(partition, ()) if groups and policy.wait_for_groups else ()
                limits = _Limits(
                    now_us,
                    max_age_us=policy.age_us,
                    max_count=policy.max_count or 0,
                    size_cut=size_cuts.get(partition, 0),
                    groups=sorted(waits_for, key=attrgetter("position")),
                    exact=exact,
                )
                if partition >= begin.partition and not limits.is_unlimited:
                    after = begin.after if partition == begin.partition else ""
                    self.progress = at = Progress(number, partition, after)
                    yield from self._plan_partition(at, bounds[partition], limits, resumes=at == resumed)
                    yield None  # a search that finds no stream takes time too

    def _size_cuts(
        self, policy: RetentionPolicy, bounds: Mapping[int, int], now_us: int, *, exact: bool
    ) -> Generator[None, None, Mapping[int, int]]:
        """By partition, the last position that exceeds `max_bytes`. Empty if no truncation is due."""
        size = self._sizes[policy.prefix]
        yield from size.measure(bounds)
        if exact or is_excess_due(size.total, policy.size, *size.times, now_us):
            return (yield from size.cuts())
        return {}

    def _plan_partition(
        self, start: Progress, bound: int, limits: _Limits, *, resumes: bool
    ) -> Iterator[Expired | None]:
        """Yield what has expired under one policy in one partition, from `start` on."""
        number, partition, after = start
        cache = self._caches[number]
        known = self._cursors.get((number, partition)) or (yield from cache.load(partition))
        committed, cursor = known or (0, Cursor())
        bound = max(bound, committed)  # a replica that has just started may know less
        goal, spans = yield from self._goal(partition, cursor, bound, limits)
        search = _Search(self._store, self._pace, self.policies, start, bound, limits, cursor, goal)
        if not resumes:
            yield from search.in_pending()
        cost = yield from self._cost_of(partition, spans)
        # Only a listing can be resumed. One that follows an interruption therefore always gets further.
        if resumes or (cost and not (yield from search.has_more_streams_than(cost))):
            above = 0 if resumes else spans[0].start - 1
            while after := (yield from search.in_heads(after, above, with_pending=resumes)):
                self.progress = Progress(number, partition, after)
                yield None
        elif cost:
            yield from search.in_log(spans)
        if not start.after:  # otherwise it has not seen all streams
            reached = search.next.result()
            self._cursors[number, partition] = bound, reached
            if reached != cursor:
                yield from cache.update(partition, bound, reached, cost + len(cursor.pending))

    def _goal(
        self, partition: int, cursor: Cursor, bound: int, limits: _Limits
    ) -> Generator[None, None, tuple[Cursor, list[range]]]:
        """The cursor after a round that finds nothing, and the spans that the round must cover."""
        cleared, aged, cut = cursor.cleared, cursor.aged, 0
        if 0 < limits.max_age_us <= limits.now_us:
            until_us = limits.now_us - limits.max_age_us
            delay_us = 0 if limits.exact else _age_delay_us(limits.max_age_us)
            cleared = yield from self._last_until(partition, until_us - delay_us, cleared, bound)
            aged = yield from self._last_until(partition, until_us, max(aged, cleared), bound)
        if limits.size_cut:
            index = yield from self._read(self._store.index_of_position, partition, limits.size_cut)
            cut = min(index or bound, bound)
        # The entry at the cut can keep some events, so the round covers it but does not pass it.
        goal = Cursor(max(cleared, cut - 1), aged, bound if limits.max_count else 0)
        return goal, cursor.spans_to(goal._replace(cleared=max(cleared, cut)))

    def _last_until(self, partition: int, until_us: int, low: int, high: int) -> Generator[None, None, int]:
        """The last index up to `high` whose entry is not later than `until_us`, but at least `low`. The
        steps double from `low`, so the work depends on the distance to the result."""
        step = 1
        while low < high:
            index = min(low + step, (low + high + 1) // 2)
            if (yield from self._read(self._time_of, partition, index)) <= until_us:
                low, step = index, 2 * step
            else:
                high = index - 1
        return low

    def _cost_of(self, partition: int, spans: list[range]) -> Generator[None, None, int]:
        """About how many heads can be listed for the cost of reading the spans; 0 if they have no events.
        No index holds sizes, so a few entries stand for all."""
        events = cost = 0
        for span in spans:
            sample: list[Entry] = []
            for index in sorted({*span[:: 1 + len(span) // _SAMPLES], span[-1]}):
                sample += yield from self._read(self._store.entries_at, partition, [index])
            events += sample[-1].next_position - sample[0].first_position
            cost += len(span) * sum(1 + len(each.record) // _HEAD_BYTES for each in sample) // len(sample)
        return max(events, cost) if events else 0


class _Search:
    """Examines streams for one policy, in one partition and one round. It yields each at most once."""

    def __init__(
        self,
        store: RetentionLog,
        pace: Pace,
        policies: Policies,
        at: Progress,
        bound: int,
        limits: _Limits,
        cursor: Cursor,
        goal: Cursor,
    ) -> None:
        self.next = NextCursor(goal)
        self._store = store
        self._read = pace.read
        self._policies = policies
        self._policy = policies[at.policy]
        self._partition = at.partition
        self._bound = bound
        self._limits = limits
        self._pending = dict.fromkeys(cursor.pending)

    def has_more_streams_than(self, count: int) -> Generator[None, None, bool]:
        """Whether the prefix has more streams. It lists no more than it must."""
        after = ""
        while heads := (yield from self._read(self._heads, after, min(count + 1, _STREAMS_AT_ONCE))):
            after, count = heads[-1][0], count - len(heads)
            if count < 0:
                return True
            if len(heads) < _STREAMS_AT_ONCE:
                break
            yield
        return False

    def in_pending(self) -> Iterator[Expired | None]:
        """Examine the streams that the last round has left pending."""
        for name in self._pending:
            _, expired = yield from self._examine(name)
            yield expired

    def in_heads(
        self, after: str, above: int, *, with_pending: bool
    ) -> Generator[Expired | None, None, str]:
        """Of the next page of streams, examine those that end above a log index. Returns the page's last
        name, or "" at the end."""
        heads = yield from self._read(self._heads, after)
        for name, head in heads:
            is_candidate = head.index > above and self._limits.may_affect(head) and self._applies_to(name)
            if with_pending if name in self._pending else is_candidate:
                _, expired = yield from self._examine(name, head)
                yield expired
        return heads[-1][0] if heads else ""

    def in_log(self, spans: list[range]) -> Iterator[Expired | None]:
        """Examine the streams with events in the spans, except the pending ones."""
        for span in spans:
            first = span.start
            while first in span:
                entries = yield from self._read(
                    self._store.entries, self._partition, first, span[-1], _PAGE_BYTES
                )
                page = range(first, entries[-1].index + 1)
                for name in dict.fromkeys(part.stream for entry in entries for part in entry.parts):
                    if name not in self._pending and self._applies_to(name):
                        extent, expired = yield from self._examine(name)
                        yield expired if extent and extent.index_in(spans) in page else None
                first = page.stop
                yield None

    def _applies_to(self, name: str) -> bool:
        return policy_for(self._policies, name) is self._policy

    def _heads(self, after: str, limit: int = _STREAMS_AT_ONCE) -> list[tuple[str, StreamHead]]:
        return self._store.streams(self._partition, prefix=self._policy.prefix, after=after, limit=limit)

    def _examine(
        self, name: str, head: StreamHead | None = None
    ) -> Generator[None, None, tuple[Extent | None, Expired | None]]:
        extent, expired = yield from self._read(self._look_up, name, head)
        if extent:
            self.next.add(name, extent)
        return extent, expired

    def _look_up(self, name: str, head: StreamHead | None) -> tuple[Extent | None, Expired | None]:
        if head is None or head.index > self._bound:  # an uncommitted one may have been replaced
            head = self._store.head(self._partition, name)
        if head is None or not (name in self._pending or self._limits.may_affect(head)):
            return None, None
        stream = _LiveVersions(self._store, self._partition, name, head, self._bound)
        extent = stream.extent(self._limits.max_count)
        return extent, stream.expired(self._policy.prefix, self._limits) if extent else None


class _Limits(NamedTuple):
    """A policy as it applies to one partition in one round. 0 means no limit."""

    now_us: int
    max_age_us: int
    max_count: int
    size_cut: int
    """The last position that exceeds `max_bytes`."""
    groups: Sequence[GroupPosition]
    """The slowest first."""
    exact: bool

    @property
    def is_unlimited(self) -> bool:
        return not (self.max_age_us or self.max_count or self.size_cut)

    def may_affect(self, head: StreamHead) -> bool:
        """False if the head alone shows that the stream is within all limits."""
        may_be_too_long = 0 < self.max_count < head.version
        may_be_too_old = 0 < self.max_age_us <= self.now_us - head.created_us
        return may_be_too_long or may_be_too_old or self.size_cut > 0


def is_excess_due(amount: int, limit: int, oldest_us: int, newest_us: int, now_us: int) -> bool:
    """Whether an excess is worth a record: it is large, or the writers have paused. A pause is measured
    against the time that the events span, so that a slow, steady writer is batched too."""
    pause_us = min(max(PAUSE_MIN_US, (newest_us - oldest_us) // SLACK), DELAY_MAX_US)
    return amount > limit + limit // SLACK or (amount > limit and now_us - newest_us >= pause_us)


def is_age_due(age_us: int, oldest_us: int, newest_us: int, now_us: int) -> bool:
    """Whether expired events are worth a record: all have expired, or the oldest did so long ago."""
    until_us = now_us - age_us
    return newest_us <= until_us or oldest_us <= until_us - _age_delay_us(age_us)


def _age_delay_us(age_us: int) -> int:
    return min(age_us // SLACK, DELAY_MAX_US)


class _LiveVersions:
    """The versions of a stream from its first live one to its last committed one."""

    def __init__(
        self, store: RetentionLog, partition: int, name: str, head: StreamHead, bound: int
    ) -> None:
        self._store = store
        self._partition = partition
        self._name = name
        self._head = head
        self._bound = bound
        deletion_state, _ = state_at(store, partition, name, bound)
        self.first = deletion_state.first_version
        self._end = head.version + 1
        if head.index > bound:  # leave out the uncommitted versions
            self._end = self._first_where(lambda row: row.index > bound, self._end)
        self._oldest = _slice(store, partition, name, self.first) if self.first < self._end else None

    def extent(self, max_count: int) -> Extent | None:
        """Where these versions are in the log; None if there are none."""
        if self._oldest is None:
            return None
        last_index = self._head.index
        if last_index > self._bound:
            last_index = (
                _slice(self._store, self._partition, self._name, self._end - 1) or self._oldest
            ).index
        return Extent(self._oldest.index, last_index, 0 < max_count < self._end - self.first)

    def expired(self, prefix: str, limits: _Limits) -> Expired | None:
        """The stream's truncation, less what groups still need; None if none is due."""
        before = self._first_to_keep(limits)
        if before == self.first:
            return None
        slowest = slowest_follower(limits.groups, self._name)
        unhandled = self._first_after(slowest.position, before) if slowest else before
        expired = Expired(self._partition, self._name, prefix, before, events=before - self.first)
        return held_back(expired, limits.groups, unhandled)

    def _first_to_keep(self, limits: _Limits) -> int:
        """The first version within the strictest limit; `self.first` unless a limit is due (rule 108)."""
        head, first, end, oldest = self._head, self.first, self._end, self._oldest
        if oldest is None:
            return first
        oldest_us, newest_us, now_us = oldest.timestamp_us, head.updated_us, limits.now_us
        keep, is_due = first, limits.exact

        if limits.max_count and end - first > limits.max_count:
            keep = end - limits.max_count
            is_due |= is_excess_due(end - first, limits.max_count, oldest_us, newest_us, now_us)

        expired_until_us = now_us - limits.max_age_us
        if limits.max_age_us and oldest_us <= expired_until_us:
            is_due |= is_age_due(limits.max_age_us, oldest_us, newest_us, now_us)
            if is_due:
                keep = max(keep, self._first_where(lambda row: row.timestamp_us > expired_until_us, end))

        if limits.size_cut and (after_cut := self._first_after(limits.size_cut, end)) > first:
            return max(keep, after_cut)  # the round has a size cut only if it is due
        return keep if is_due else first

    def _first_where(self, condition: Callable[[StreamSlice], bool], end: int) -> int:
        """The first version below `end` whose slice satisfies a monotonic condition, or `end`."""
        low, high = self.first, end
        while low < high:
            middle = (low + high) // 2
            row = _slice(self._store, self._partition, self._name, middle)
            if row is None:
                high = middle
            elif condition(row):
                high = max(low, min(middle, row.first_version))
            else:
                low = min(high, row.first_version + row.count)
        return low

    def _first_after(self, position: int, end: int) -> int:
        """The first version below `end` whose position is above `position`, or `end`."""
        store, partition = self._store, self._partition
        index = store.index_of_position(partition, position + 1)
        if index is None:
            return end
        version = self._first_where(lambda row: row.index >= index, end)
        # The entry at `index` can have events of the stream on both sides of `position`.
        while version < end and (row := _slice(store, partition, self._name, version)):
            if row.index > index:
                break
            located = store.entries_at(partition, [index])[0].located_parts()[row.part]
            events_to_skip = min(position + 1 - located.first_position, row.count)
            version = max(version, row.first_version + events_to_skip)
            if events_to_skip < row.count:
                break
        return min(version, end)


def _slice(store: RetentionLog, partition: int, stream: str, version: int) -> StreamSlice | None:
    """The index row of the part with this version, or of the next part."""
    slices = store.slices(partition, stream, version, forward=True, slices_max=1)
    return slices[0] if slices else None
