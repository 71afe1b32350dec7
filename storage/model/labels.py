"""Labels, the queries that select events by them, and the conditions of appends.

A label is an indexed string on a *part*: all events that one append adds to one stream. A query is a list
of `Match` items, and selects the events that match any of them. The classes are sent on the wire as they
are.
"""

from collections.abc import Callable, Iterable
from typing import Annotated, Any, NamedTuple, Self

from msgspec import Meta

from allsource.storage.model.arguments import describe_value, whole_number
from allsource.storage.model.errors import InvalidRequest, TooLarge
from allsource.storage.model.events import check_event_type
from allsource.storage.model.packing import Natural, new_tuple
from allsource.storage.model.partition import check_name

LABELS_MAX = 32
"""The most labels of a part, and of an item of a query."""
MATCH_TYPES_MAX = 256
"""The most event types in an item of a query."""
MATCHES_MAX = 64
"""The most items of a query."""

Labels = Annotated[tuple[str, ...], Meta(max_length=LABELS_MAX)]


def labels_of(argument: str, values: object) -> tuple[str, ...]:
    """The labels that an argument names, each once and in its order. A label follows the rules of a stream
    id. Raises `InvalidRequest`."""
    return _unique(argument, values, "labels", check_label, LABELS_MAX)


def check_label(value: object) -> None:
    """Raise `InvalidRequest` unless this is a valid label."""
    check_name(value, "a label")


def _is_list(values: Any) -> bool:
    return type(values) in (list, tuple) or (
        isinstance(values, Iterable) and not isinstance(values, str | bytes | dict)
    )


def _unique(
    argument: str, values: Any, plural: str, check: Callable[[object], None], most: int
) -> tuple[str, ...]:
    """Validate a list of at most `most` distinct strings, and drop repetitions. Error messages call the
    list `argument`, and its items `plural`."""
    if values is None or (type(values) is tuple and not values):
        return ()
    if not _is_list(values):
        raise InvalidRequest(f"{argument} must be a list of {plural}, not {describe_value(values)}")
    unique: dict[str, None] = {}
    for value in values:
        check(value)
        unique[str.__str__(value)] = None  # the plain string in an enum member
    if len(unique) > most:
        raise TooLarge(f"{argument} names at most {most} {plural}", limit=most, actual=len(unique))
    return tuple(unique)


# A `NamedTuple` cannot define `__new__`, so `Match` and `Condition` inherit their fields.
class _MatchFields(NamedTuple):
    labels: Labels
    types: Annotated[tuple[str, ...], Meta(max_length=MATCH_TYPES_MAX)]


class Match(_MatchFields):
    """An item of a query. An event matches if it has all the `labels`, and one of the `types`. Omit either
    for no restriction. The constructor raises `InvalidRequest`, also for an empty list or set."""

    __slots__ = ()

    def __new__(cls, labels: Iterable[str] = (), types: Iterable[str] = ()) -> Self:
        names = _unique("types", types, "event types", check_event_type, MATCH_TYPES_MAX)
        wanted = labels_of("labels", labels)
        for argument, given, unique in (("labels", labels, wanted), ("types", types, names)):
            if not (unique or given is None or isinstance(given, tuple)):
                raise empty_filter(argument)
        return new_tuple(cls, (wanted, names))


def empty_filter(argument: str) -> InvalidRequest:
    """The error for an empty list, which a program may have computed, and must not select every event."""
    return InvalidRequest(f"{argument} is empty: name at least one, or omit it to select events with any")


Query = Annotated[tuple[Match, ...], Meta(max_length=MATCHES_MAX)]


def query_of(argument: str, values: Any) -> tuple[Match, ...]:
    """The items of a query, from one `Match` or several. Raises `InvalidRequest`."""
    if isinstance(values, Match):
        return (values,)
    if not _is_list(values):
        raise InvalidRequest(f"{argument} must be a list of Match, not {describe_value(values)}")
    query = tuple(values)
    for number, item in enumerate(query):
        if not isinstance(item, Match):
            raise InvalidRequest(f"{argument}[{number}] must be a Match, not {describe_value(item)}")
    if len(query) > MATCHES_MAX:
        raise TooLarge(f"{argument} has at most {MATCHES_MAX} items", limit=MATCHES_MAX, actual=len(query))
    return query


def selecting_query(values: Any) -> tuple[Match, ...]:
    """`query_of` for a read. An empty query may come from an empty list of ids, so it must not select
    every event."""
    if not (query := query_of("query", values)):
        raise InvalidRequest(
            "query is empty: give it an item. To select every event of the tag, pass an item without labels"
            " and types, which is Match() in Python and {} in JSON"
        )
    return query


class _ConditionFields(NamedTuple):
    query: Query
    after: Natural


class Condition(_ConditionFields):
    """The `fail_if` of an append: it fails if an event under its `{tag}` matches any item of `query` and
    has a tag number above `after`. An empty query matches every event. The constructor raises
    `InvalidRequest`.

    `history` is that of the read that returned `after`. With it, the append also fails if the store was
    restored since the read. It is an attribute outside the tuple, so `==` ignores it.
    """

    history: int | None = None

    def __new__(
        cls, query: Match | Iterable[Match], after: int | None = 0, *, history: int | None = None
    ) -> Self:
        number = 0 if after is None else whole_number("after", after, 0)
        condition = new_tuple(cls, (query_of("query", query), number))
        if history is not None:
            condition.history = whole_number("history", history, 0)
        return condition

    def _replace(self, **changes: Any) -> Self:
        # `vars(self)` holds `history`, which the tuple's own `_replace` would lose.
        return type(self)(**{**self._asdict(), **vars(self), **changes})

    __replace__ = _replace  # type: ignore[assignment, unused-ignore]  # for `copy.replace`
