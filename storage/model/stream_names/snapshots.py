"""The names of the streams that hold snapshots.

A snapshot stream has no `{tag}`, because snapshots would otherwise take up tag numbers. Its usual name
begins with `snapshots-`, apart from the application's streams. A user whose grants cover only a prefix
cannot use that name, and uses a *scoped* name, which begins like the stream itself. For `order-1`, the two
are `snapshots-order-1~HASH` and `order-1~snapshots-HASH`.

Each *kind* of state has its own snapshot stream, so that two programs never replace each other's snapshots.
The names of one stream's snapshot streams share a prefix, so that an erasure can list them all.
"""

import re
from collections.abc import Collection
from hashlib import blake2b

from allsource.storage.model.partition import STREAM_ID_BYTES_MAX
from allsource.storage.model.stream_names.prefixes import Prefix, each_prefix

SNAPSHOT = "Snapshot"
"""The event type of all snapshots. A subscription can exclude them with `not_types`."""
USUAL = "snapshots-"
_SCOPED = "~snapshots-"
_DIGITS = 12
"""The hex digits of one hash. A name ends with two hashes: of the stream, and of the kind."""
_HASH = f"[0-9a-f]{{{_DIGITS}}}"
_NAME = re.compile(
    rf"(?P<scoped>.*{_SCOPED}){_HASH}{_HASH}|(?P<usual>{USUAL}.*~{_HASH}){_HASH}"
    rf"|{USUAL}([0-9a-f]{{64}}|[\w.]+\.[\w.<>]+(\[.*\])?\.\d+-.+)"  # the former usual names
)
_OF_EVENTSOURCING = re.compile(r"(\{[^{}]+)/snapshots(\}/.*)")
"""The snapshot streams of the `eventsourcing` library. Their event types are topics: `module:Snapshot`."""
_OF_AGGREGATE = re.compile(r"(\{[^{}]+)(\}/.*)")
"""The streams of that library's aggregates."""


def snapshots_prefix(stream: str, *, is_scoped: bool) -> str:
    """What the names of all snapshot streams of `stream` begin with."""
    start, end = ("", _SCOPED) if is_scoped else (USUAL, "~")
    return _shortened(start + stream, len(end) + 2 * _DIGITS) + end + _hash(stream, _DIGITS)


def stream_of_snapshots(stream: str, kind: str, *, is_scoped: bool) -> str:
    """The stream for the snapshots of `stream` of this kind, which is any text that describes the state."""
    return snapshots_prefix(stream, is_scoped=is_scoped) + _hash(kind, _DIGITS)


def prefixes_for(stream: str) -> list[str]:
    """The results of `prefix_in` for the snapshot streams that `stream` can have."""
    scoped = snapshots_prefix(stream, is_scoped=True)[:-_DIGITS]  # a former name has another hash
    prefixes = [snapshots_prefix(stream, is_scoped=False), scoped]
    if match := _OF_AGGREGATE.fullmatch(stream):
        name = "/snapshots".join(match.groups())
        prefixes += [name] if len(name.encode()) <= STREAM_ID_BYTES_MAX else []
    return prefixes


def prefix_in(snapshots: str) -> str | None:
    """The part of a snapshot stream's name that does not depend on the kind of state. None for a former
    usual name, which begins with the kind."""
    if aggregate_stream(snapshots) or not (match := _NAME.fullmatch(snapshots)):
        return snapshots
    return match["scoped"] or match["usual"]


def aggregate_stream(snapshots: str) -> str:
    """The stream of the `eventsourcing` aggregate that has its snapshots in this one; empty if none has."""
    match = _OF_EVENTSOURCING.fullmatch(snapshots)
    return "".join(match.groups()) if match else ""


def is_snapshot_stream(stream: str) -> bool:
    """Whether a snapshot stream can have this name. Only the name is used, because deleted
    events have no type to check."""
    return "snapshots" in stream and bool(_NAME.fullmatch(stream) or aggregate_stream(stream))


def keeps_only_newest(stream: str) -> bool:
    """Whether an `Aggregate`'s snapshot stream can have this name. Each such name has `USUAL` in it."""
    return USUAL in stream and _NAME.fullmatch(stream) is not None and not aggregate_stream(stream)


def is_unselected_snapshot(stream: str, event_type: str, types: Collection[str], prefix: Prefix) -> bool:
    """Whether this event is a snapshot that a group with these `types` and this `prefix` has not asked for.
    A scoped one is among the application's streams, and is never selected."""
    if not event_type.endswith(SNAPSHOT):
        return False
    if event_type == SNAPSHOT:
        if _SCOPED in stream:
            return True
        is_snapshot = is_snapshot_stream(stream)
    else:
        is_snapshot = ":" in event_type and _OF_EVENTSOURCING.match(stream) is not None
    is_named = any("snapshots" in each and stream.startswith(each) for each in each_prefix(prefix))
    return is_snapshot and not is_named and event_type not in types


def _shortened(name: str, reserved: int) -> str:
    """As much of the name as leaves `reserved` bytes free, without a tag."""
    start = name.replace("{", "(").replace("}", ")").encode()[: STREAM_ID_BYTES_MAX - reserved]
    return start.decode(errors="ignore")


def _hash(text: str, digits: int) -> str:
    return blake2b(text.encode(), digest_size=digits // 2).hexdigest()
