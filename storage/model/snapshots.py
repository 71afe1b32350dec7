"""The names of the streams that hold snapshots.

A snapshot stream has no `{tag}`, whose numbers it would use up. Its usual name begins with `snapshots-`,
apart from the application's streams. A user whose grants cover only a prefix cannot use that name, and uses
a *scoped* name, which begins like the stream itself.
"""

from __future__ import annotations

from hashlib import blake2b

from allsource.storage.model.partition import STREAM_ID_BYTES_MAX

SNAPSHOT = "Snapshot"
"""The event type of all snapshots. A subscription can exclude them with `not_types`."""
_SCOPED = "~snapshots-"


def snapshot_stream(kind: str, stream: str) -> str:
    """The usual stream for the snapshots of `stream`. `kind` names the state's class and its version."""
    name = f"snapshots-{kind}-{stream}"
    if "{" not in stream and len(name.encode()) <= STREAM_ID_BYTES_MAX:
        return name
    return f"snapshots-{blake2b(name.encode(), digest_size=32).hexdigest()}"


def scoped_snapshot_stream(kind: str, stream: str) -> str:
    """The stream for the same snapshots that a grant on a prefix of `stream` covers."""
    suffix = _SCOPED + blake2b(f"{kind}-{stream}".encode(), digest_size=12).hexdigest()
    start = stream.replace("{", "(").replace("}", ")").encode()[: STREAM_ID_BYTES_MAX - len(suffix)]
    return start.decode(errors="ignore") + suffix


def is_scoped_snapshot(stream: str, event_type: str) -> bool:
    """Whether this event is a snapshot among the application's streams."""
    return event_type == SNAPSHOT and _SCOPED in stream
