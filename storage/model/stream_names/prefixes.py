"""The stream prefixes of a reader, which selects the streams that begin with any of them.

A request or a stored filter has two fields for them. For `order-` and `offer-`, `prefixes` lists both, and
`prefix` is their common beginning, `o`. A single prefix leaves `prefixes` empty.
"""

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest, TooLarge
from allsource.storage.model.partition import SYSTEM_PREFIX, check_beginning

PREFIXES_MAX = 64
"""Prefixes that one reader may name."""

type Prefix = str | tuple[str, ...]
"""One prefix, or several in ascending order of which none begins with another. `str.startswith` takes
both."""
Prefixes = Annotated[tuple[str, ...], Meta(max_length=PREFIXES_MAX)]


def prefix_of(given: str | Iterable[str], name: str = "prefix") -> Prefix:
    """Validate an argument, and drop the prefixes that a shorter one covers. Raises `InvalidRequest`."""
    if isinstance(given, str):
        check_beginning(given, name)
        return given
    if isinstance(given, bytes | bytearray) or not isinstance(given, Iterable):
        raise InvalidRequest(f"{name} must be a string or a list of strings, not {describe_value(given)}")
    prefixes = list(given)
    for prefix in prefixes:
        check_beginning(prefix, name)
    if not prefixes:
        raise InvalidRequest(f"{name} is an empty list: name at least one, or omit it for all streams")
    if (count := len(set(prefixes))) > PREFIXES_MAX:
        raise TooLarge(f"{name} names at most {PREFIXES_MAX} prefixes", limit=PREFIXES_MAX, actual=count)
    if len({prefix.startswith(SYSTEM_PREFIX) for prefix in prefixes}) > 1:
        raise InvalidRequest(f"{name} names both system streams and others: use a reader for each kind")
    kept: list[str] = []
    for prefix in sorted(prefixes):
        if not (kept and prefix.startswith(kept[-1])):
            kept.append(prefix)
    return kept[0] if len(kept) == 1 else tuple(kept)


def given_prefix(given: str | Iterable[str], name: str = "prefix") -> Prefix:
    """`prefix_of` for what a user writes. A final `*`, as in a grant, would silently select nothing."""
    prefix = prefix_of(given, name)
    if not (prefix or isinstance(given, str)):
        raise empty_refused(name)
    for each in each_prefix(prefix):
        if each.endswith("*"):
            raise wildcard_refused(each)
    return prefix


def limiting_prefixes(given: str | Iterable[str] | None) -> tuple[str, ...]:
    """The prefixes to which a user limits an erasure or a receipt; empty for all streams."""
    if given == "":
        raise empty_refused("prefix")
    return () if given is None else each_prefix(given_prefix(given))


def prefix_for(stream: str) -> str:
    """The longest prefix of this name that `given_prefix` accepts."""
    return stream.rstrip("*")


def empty_refused(name: str) -> InvalidRequest:
    """The error for an empty prefix, which may come from a missing value, and would select every stream."""
    return InvalidRequest(f"{name} has an empty value; omit it to select all streams")


def wildcard_refused(prefix: str) -> InvalidRequest:
    """The error for a prefix that is written like a pattern."""
    return InvalidRequest(
        f"prefix {prefix!r}: `*` is no wildcard here; write {prefix.partition('*')[0]!r} for all streams"
        " that begin with that"
    )


def prefix_fields(prefix: Prefix) -> tuple[str, tuple[str, ...]]:
    """The values of the fields `prefix` and `prefixes`."""
    return (prefix, ()) if isinstance(prefix, str) else (_common_start(prefix), prefix)


def check_prefix_fields(prefix: str, prefixes: tuple[str, ...]) -> None:
    """Raise `InvalidRequest` unless a request's two fields are valid, and agree."""
    check_beginning(prefix, "prefix")
    if prefixes:
        prefix_of(prefixes, "prefixes")
        if prefix != _common_start(prefixes):
            raise InvalidRequest("prefix must be the longest beginning that all prefixes have in common")


def _common_start(prefixes: tuple[str, ...]) -> str:
    # What the first and the last in sorted order have in common, all others share too.
    common, last = min(prefixes), max(prefixes)
    while not last.startswith(common):
        common = common[:-1]
    return common


def each_prefix(prefix: Prefix) -> tuple[str, ...]:
    """The prefixes as a tuple, even if there is only one."""
    return (prefix,) if isinstance(prefix, str) else prefix
