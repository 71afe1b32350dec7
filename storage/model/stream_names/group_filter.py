"""The filter that is stored with a consumer group, and what it allows a member to do.

Suppose that a group handles types A and B, and an old worker that selects only A restarts. It would move
the group's position past the Bs. So only a member whose filter covers the stored one may hold partitions.
A wider filter replaces the stored one at once. Any other filter is stored only while no member is at work.
A filter that a wider one has replaced is not stored again, so the old worker cannot undo a deployment. Only
a read model can be rolled back (`consuming.filter_gap`).

A filter that selects further events is first stored on trial. No member works until one has fenced the
others, and has found that the group has passed over none of those events. Otherwise the former one returns.

A group also stores whether it is ordered. It becomes ordered only while no member is at work, and stays so
until its filter is reset.

The definition is the data of the newest `CREATED` event in the group's stream.
"""

from collections.abc import Iterable
from itertools import takewhile
from typing import Literal, NamedTuple

import msgspec

from allsource.storage.model.events import Event
from allsource.storage.model.stream_names.groups import CREATED, DELETED, group_exists, group_of_stream
from allsource.storage.model.stream_names.prefixes import PREFIXES_MAX, each_prefix

WIDENINGS_MAX = 16
"""How many narrower filters a definition remembers, and how many wider ones."""
DEFINITIONS_MAX = 64
"""How far retention looks back for a group's last filter."""


class GroupFilter(msgspec.Struct, frozen=True):
    """The events that a group handles, as the arguments of `consumer` select them."""

    prefix: str = ""
    types: tuple[str, ...] = ()
    not_types: tuple[str, ...] = ()
    notices: bool = False
    prefixes: tuple[str, ...] = ()
    """The prefixes of a group that has several. `prefix` is then what they have in common."""

    def matches_type(self, event_type: str) -> bool:
        """Whether events of this type pass."""
        return (not self.types or event_type in self.types) and event_type not in self.not_types

    def matches(self, event: Event) -> bool:
        """Whether an ordinary event passes."""
        return self.matches_type(event.type) and event.stream.startswith(self.prefixes or self.prefix)

    def covers(self, other: GroupFilter) -> bool:
        """Whether every event that passes `other` passes this filter."""
        if other.types:
            has_types = all(map(self.matches_type, filter(other.matches_type, other.types)))
        else:
            has_types = not self.types and set(self.not_types) <= set(other.not_types)
        theirs = each_prefix(other.prefixes or other.prefix)
        has_streams = all(prefix.startswith(self.prefixes or self.prefix) for prefix in theirs)
        return has_types and has_streams and (self.notices or not other.notices)

    def __str__(self) -> str:
        given = msgspec.json.decode(msgspec.json.encode(self))
        given["prefix"] = given.pop("prefixes") or self.prefix
        return ", ".join(f"{name}={value!r}" for name, value in given.items() if value) or "all events"


EVERYTHING = GroupFilter(notices=True)
"""The widest filter, which stands in for one that is not stored."""


class Narrowing(msgspec.Struct, frozen=True):
    """A change of a read model's filter. Its table keeps the rows of events that only `wider` selects."""

    wider: GroupFilter
    narrower: GroupFilter
    positions: tuple[int, ...]
    """The table's position in each partition then."""

    def position_in(self, partition: int) -> int:
        """It is 0 if a move has changed the partitions."""
        return self.positions[partition] if partition < len(self.positions) else 0


class Definition(msgspec.Struct, frozen=True):
    """What a group stores about itself."""

    by: str = ""
    """The member that stored it."""
    filter: GroupFilter | None = None
    """None if no member has stored one since the group was created or its filter was reset."""
    widened_from: tuple[GroupFilter, ...] = ()
    ordered: bool = False
    former: GroupFilter | None = None
    """While `filter` is on trial, the one with which the group has reached its positions."""
    forgotten: GroupFilter | None = None
    """After a reset of the filter, the one before."""
    narrowings: tuple[Narrowing, ...] = ()
    """The latest ones since the read model was rebuilt."""

    @property
    def last_used(self) -> GroupFilter | None:
        """The filter with which the group has reached its positions."""
        return self.former or self.filter or self.forgotten

    def without_filter(self) -> Definition:
        """The definition after a reset of the filter."""
        return Definition(forgotten=self.last_used, narrowings=self.narrowings)

    def replaced_by(self, new: Definition) -> Definition:
        """The new definition, on trial if it selects further events."""
        former = self.former or self.filter
        is_safe = former is None or new.filter is None or former.covers(new.filter)
        return msgspec.structs.replace(new, former=None if is_safe else former, narrowings=self.narrowings)

    def after_trial(self, *, has_passed: bool) -> Definition:
        """The definition with its filter confirmed, or with the former one."""
        if has_passed:
            return msgspec.structs.replace(self, former=None)
        earlier = tuple(takewhile(lambda each: each != self.former, self.widened_from))
        narrowings = tuple(each for each in self.narrowings if each.narrower != self.filter)
        return Definition(self.by, self.former, earlier, self.ordered, narrowings=narrowings)

    def widened_to(self, member: str, wanted: GroupFilter) -> Definition:
        """The definition with a filter that covers the stored one."""
        assert self.filter is not None
        return Definition(member, wanted, (*self.widened_from, self.filter)[-WIDENINGS_MAX:], self.ordered)

    def admits(self, wanted: GroupFilter, *, is_ordered: bool) -> bool:
        """Whether a member with this filter and order may handle events."""
        return self.filter is None or (wanted.covers(self.filter) and is_ordered == self.ordered)

    def was_widened_from(self, wanted: GroupFilter) -> bool:
        """Whether a wider filter has replaced this one."""
        return any(wanted.covers(old) and old.covers(wanted) for old in self.widened_from)


def definition_in(events: Iterable[Event]) -> Definition:
    """The definition in the first of these events. It is empty if that event holds none."""
    for event in events:
        try:
            return msgspec.json.decode(event.data if event.type == CREATED else b"{}", type=Definition)
        except ValueError, RecursionError:  # any consumer of the group may append to its stream
            break
    return Definition()


class Followed(NamedTuple):
    """The streams that a group's definitions let it follow (rule 148)."""

    prefixes: tuple[str, ...] = ()
    is_defined: bool = False
    """False if it has no filter now, so that its next member can choose any."""

    def or_else(self, default: tuple[str, ...] = ("",)) -> tuple[str, ...]:
        """The prefixes, and also `default` for a group without a filter."""
        return self.prefixes if self.is_defined else self.prefixes + default


def followed_in(newest_first: Iterable[Event]) -> Followed:
    """The filters in a group's own stream, back to the newest one that is not on trial."""
    prefixes: dict[str, None] = {}
    was_reset = False
    for event in takewhile(lambda event: event.type != DELETED, newest_first):
        definition = definition_in([event])
        if (selected := definition.filter) is None:
            was_reset |= event.type == CREATED
            continue
        prefixes.update(dict.fromkeys(selected.prefixes[:PREFIXES_MAX] or (selected.prefix,)))
        if definition.former is None:
            return Followed(tuple(prefixes), not was_reset)
    return Followed(tuple(prefixes))


def groups_within(oldest_first: Iterable[Event]) -> dict[str, tuple[str, ...]]:
    """The groups that exist after these events of their own streams, with the prefixes that they can follow
    in a store without namespaces."""
    records: dict[str, list[Event]] = {}
    for event in oldest_first:
        records.setdefault(group_of_stream(event.stream), []).append(event)
    return {
        group: followed_in(reversed(events)).or_else()
        for group, events in records.items()
        if group_exists(events[-1].type)
    }


class FilterDecision(NamedTuple):
    """What a member does about the stored definition."""

    action: Literal["work", "wait", "conflict", "order_conflict", "superseded"]
    """The member fails with either conflict. With `superseded`, it waits even in a vacant group, because a
    wider filter has replaced its own."""
    definition: Definition | None = None
    """The new definition that the member must store before it works, if any."""


Activity = Literal["busy", "vacant", "unknown"]
"""Whether other members hold partitions. It is unknown in a paused group, and soon after a failover."""


def decide_filter(
    stored: Definition,
    member: str,
    wanted: GroupFilter,
    others: Activity,
    *,
    is_waiting: bool,
    is_ordered: bool,
) -> FilterDecision:
    """Decide whether a member with the `wanted` filter and order may work. If the filter is reset while the
    member `is_waiting`, it waits until the group is vacant: members with a wider filter may be at work."""
    changes_order = stored.filter is not None and stored.ordered != is_ordered
    # An ordered group stays ordered, and an unordered one cannot change while others are at work.
    if changes_order and (stored.ordered or others == "busy"):
        return FilterDecision("order_conflict")
    if changes_order and others != "vacant":
        return FilterDecision("wait")
    action, new = _decide_by_filter(stored, member, wanted, others, is_waiting)
    if changes_order and action == "work":
        new = new or Definition(member, wanted, stored.widened_from)
    return FilterDecision(action, new and msgspec.structs.replace(new, ordered=is_ordered))


def _decide_by_filter(
    stored: Definition, member: str, wanted: GroupFilter, others: Activity, is_waiting: bool
) -> FilterDecision:
    current = stored.filter
    if current is None:
        must_wait = is_waiting and others != "vacant"
        return FilterDecision("wait") if must_wait else FilterDecision("work", Definition(member, wanted))
    if wanted.covers(current):
        if current.covers(wanted):
            return FilterDecision("work")
        return FilterDecision("work", stored.widened_to(member, wanted))
    if others == "busy" and not current.covers(wanted):  # neither filter covers the other
        return FilterDecision("conflict")
    if others != "vacant":
        return FilterDecision("wait")
    if stored.was_widened_from(wanted):
        return FilterDecision("superseded")
    return FilterDecision("work", Definition(member, wanted))
