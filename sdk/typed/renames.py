"""`Renames`: applies filters and queries to events that were stored under a former name of their type.

A store selects by the stored name alone, so it is asked for the former names too. The versions of one name
can be upcast to different types, so the reader then checks each event that it gets.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from allsource.storage.model.deletion.deletions import TYPES as NOTICE_TYPES
from allsource.storage.model.errors import InvalidRequest, TooLarge
from allsource.storage.model.events import Event
from allsource.storage.model.labels import MATCH_TYPES_MAX, MATCHES_MAX, Match
from allsource.storage.model.reads.matching import matches

Names = tuple[str, ...]
"""The names that an event has while it is upcast: the stored one first, and that of its class last."""


class Renames:
    """The renamed types of a closed registry. It is a consumer's `TypeNames`."""

    def __init__(
        self, names: Mapping[str, Mapping[int, Names]], version_of: Callable[[Event], int | None]
    ) -> None:
        """`names` has the names of each known version of each type. `version_of` returns an event's schema
        version, or None if it cannot be told."""
        self._renamed = {
            type_: versions
            for type_, versions in names.items()
            if any(len(each) > 1 for each in versions.values())
        }
        self._version_of = version_of
        self._known = frozenset((*names, *NOTICE_TYPES.values()))

    def check(self, types: Collection[str], not_types: Collection[str], subject: str) -> None:
        """Raise `InvalidRequest` if a filter would miss events: it has a type without a class or an
        upcaster, or a former name without its current one. `subject` says whose filter it is."""
        for type_ in types:
            if type_ not in self._known:
                raise InvalidRequest(
                    f"{subject} names the event type {type_!r}, which is not registered. Correct the name,"
                    " or register the type"
                )
            if type_ in self._renamed:
                current = sorted({names[-1] for names in self._renamed[type_].values()})
                if not any(name in types or name in not_types for name in current):
                    raise InvalidRequest(
                        f"{subject} names the former type {type_!r}, and would miss the events that are"
                        f" stored as {' or '.join(map(repr, current))}. Name the current type to get both"
                    )

    def check_query(self, query: Iterable[Match], subject: str, appended: Collection[str] = ()) -> None:
        """`check` for the types of all items. A type that is being `appended` is no misspelling, so it
        needs no class."""
        types = [type_ for item in query for type_ in item.types]
        self.check([type_ for type_ in types if type_ in self._known or type_ not in appended], (), subject)

    def former(self, types: Collection[str], not_types: Collection[str] = ()) -> tuple[str, ...]:
        """The other stored names whose events can pass this filter."""
        former = [
            type_
            for type_, versions in self._renamed.items()
            if types and type_ not in types
            if any(_passes(names, types, not_types) for names in versions.values())
        ]
        return tuple(sorted(former))

    def passes(self, event: Event, types: Collection[str], not_types: Collection[str]) -> bool:
        """Whether an event that the store has selected passes this filter."""
        return event.type not in self._renamed or any(
            _passes(names, types, not_types) for names in self._names_of(event)
        )

    def is_read_as(self, event: Event, types: Collection[str]) -> bool:
        """Whether an event that the store has selected is upcast to one of these current types."""
        return event.type not in self._renamed or any(names[-1] in types for names in self._names_of(event))

    def widened(self, query: Iterable[Match]) -> tuple[Match, ...]:
        """The query with the former names. An item with too many types is divided. Raises `TooLarge`."""
        items = []
        for item in query:
            types = (*item.types, *self.former(item.types))
            if len(types) == len(item.types):
                items.append(item)
                continue
            starts = range(0, len(types), MATCH_TYPES_MAX)
            items += [Match(item.labels, types[at : at + MATCH_TYPES_MAX]) for at in starts]
        if len(items) > MATCHES_MAX:
            raise TooLarge(
                f"with the former names of its types, the query needs more than {MATCHES_MAX} items of"
                f" {MATCH_TYPES_MAX} types. Name fewer types",
                limit=MATCHES_MAX,
                actual=len(items),
            )
        return tuple(items)

    def matches(self, event: Event, query: Sequence[Match]) -> bool:
        """Whether an event that the store has selected with the `widened` query matches this one."""
        return event.type not in self._renamed or any(
            matches(query, event.labels, name) for names in self._names_of(event) for name in names
        )

    def _names_of(self, event: Event) -> Iterable[Names]:
        """An unknown version counts as any version, so that the reader gets the event and reports it."""
        versions = self._renamed[event.type]
        version = self._version_of(event) if len(versions) > 1 else None
        return [versions[version]] if version and version in versions else versions.values()


def _passes(names: Names, types: Collection[str], not_types: Collection[str]) -> bool:
    """The oldest name that the filter mentions decides."""
    for name in names:
        if name in not_types:
            return False
        if name in types:
            return True
    return not types
