"""FORMAT: the file that identifies a data directory's owner, and marks a checkpoint."""

import json
import os
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from enum import Enum
from pathlib import Path
from typing import Any

from allsource.storage.files.durable import explained, fsync_directory, write_durably
from allsource.storage.model.errors import STORE_ADVICE, Corrupt, FormatTooNew

_PLAIN, _CHECKPOINT = 3, 4
"""The `format` field of a store and of a checkpoint in log format 2."""
_PLAIN_1, _CHECKPOINT_1 = 1, 2
"""The same in log format 1."""
_WITH_DELETIONS = 2
"""Added to the first two once the store holds a record of log format 3."""
_WITH_LABELS = 4
"""Likewise for log format 4."""
_WITH_ARCHIVES = 8
"""Likewise for log format 5."""
_WITH_BACKLOG = 16
"""Added only while label rows may be missing (`storage.rocksdb.label_backlog`)."""
_SWITCHING = 100
"""Higher than any release reads, so that none opens a database whose files are being replaced."""
_BEFORE_ARCHIVES = _CHECKPOINT + _WITH_DELETIONS + _WITH_LABELS
_BEFORE_BACKLOG = _BEFORE_ARCHIVES + _WITH_ARCHIVES
FORMAT_OLDEST, FORMAT_VERSION = _PLAIN_1, _BEFORE_BACKLOG + _WITH_BACKLOG
_FEATURES = (
    ("has_backlog", _WITH_BACKLOG, _BEFORE_BACKLOG),
    ("has_format_5", _WITH_ARCHIVES, _BEFORE_ARCHIVES),
    ("has_format_4", _WITH_LABELS, _CHECKPOINT + _WITH_DELETIONS),
    ("has_deletions", _WITH_DELETIONS, _CHECKPOINT),
)
"""Newest first: a field of `Format`, what it adds, and the highest number without it and the newer ones."""
_MAGIC = "allsource"
FORMAT, FORMAT_NEW = "FORMAT", "FORMAT.new"
STANDALONE = "standalone"
"""Cluster and node id of a store that belongs to no cluster."""


class Layout(Enum):
    """What the database in a directory holds (see `storage.migration.format1_directory`)."""

    CURRENT = "log format 2"
    FORMAT_1 = "log format 1"
    SWITCHING = "a finished migration whose files are replacing those of log format 1"


@dataclass(frozen=True, slots=True)
class CheckpointMark:
    """The marker that identifies a directory as a checkpoint."""

    id: str
    """UUID (hex); the replica id of the store that it becomes when it is opened as a repository."""
    taken: str
    """The creation time (RFC 3339, UTC)."""
    incarnation: int
    """The incarnation of the process that created the checkpoint."""


@dataclass(frozen=True, slots=True)
class Format:
    """What FORMAT holds."""

    cluster_id: str
    node_id: str
    replica_id: str
    partitions: int
    created: str
    """The creation time (RFC 3339, UTC). It is informational only."""
    checkpoint: CheckpointMark | None = None
    magic: str = _MAGIC
    layout: Layout = Layout.CURRENT
    """Stored as part of the `format` field."""
    has_deletions: bool = False
    """Also part of the `format` field, so that a process that cannot read deletions refuses the store."""
    has_format_4: bool = False
    """Likewise."""
    has_format_5: bool = False
    """Likewise."""
    has_backlog: bool = False
    """Likewise, but it is cleared again."""

    @property
    def source(self) -> str:
        """The owner of the events, for messages."""
        if self.cluster_id == STANDALONE:
            return "a repository"
        return f"node {self.node_id!r} of cluster {self.cluster_id!r}"

    def encode(self) -> bytes:
        """FORMAT's content. Log format 1 is never written: a store is migrated before it is changed."""
        value = {**asdict(self), "format": _PLAIN if self.checkpoint is None else _CHECKPOINT}
        value["format"] += sum(added for field, added, _ in _FEATURES if value.pop(field))
        if value.pop("layout") is Layout.SWITCHING:
            value["format"] = _SWITCHING
        if self.checkpoint is None:
            del value["checkpoint"]
        return json.dumps(value, indent=2).encode() + b"\n"


def read_format(directory: Path) -> Format | None:
    """What a directory's FORMAT says, None if there is no such file; raises `FormatTooNew`, `Corrupt`."""
    path = directory / FORMAT
    with explained(directory, "read"):
        try:
            raw = path.read_bytes()
        except FileNotFoundError:
            return None
    try:
        value = json.loads(raw)
        magic, version = value["magic"], value.pop("format")
    except ValueError, TypeError, KeyError, AttributeError:
        magic, version = None, None
    if magic != _MAGIC or not isinstance(version, int) or version < FORMAT_OLDEST:
        raise Corrupt(f"{path} is unreadable; {STORE_ADVICE}")
    if version > FORMAT_VERSION and version != _SWITCHING:
        raise FormatTooNew(
            f"{path} has format {version}, this version of allsource reads up to {FORMAT_VERSION};"
            " start the newer version that wrote it",
            found=version,
            supported=FORMAT_VERSION,
        )
    features: dict[str, Any] = {}
    for field, added, highest_without in _FEATURES:
        features[field] = highest_without < version <= FORMAT_VERSION
        version -= added * features[field]
    layout = Layout.SWITCHING if version == _SWITCHING else Layout.CURRENT
    if version in (_PLAIN_1, _CHECKPOINT_1):
        layout = Layout.FORMAT_1
    try:
        if version in (_CHECKPOINT, _CHECKPOINT_1) or (version == _SWITCHING and "checkpoint" in value):
            value["checkpoint"] = CheckpointMark(**value["checkpoint"])
        elif "checkpoint" in value:
            raise TypeError(f"format {version} has no checkpoints")
        return Format(**value, layout=layout, **features)
    except (TypeError, KeyError) as error:
        raise Corrupt(f"{path} lacks or has unknown fields ({error}); {STORE_ADVICE}") from error


def write_format(directory: Path, format: Format) -> None:
    """Replace a directory's FORMAT atomically and durably."""
    write_durably(directory / FORMAT_NEW, format.encode())
    os.rename(directory / FORMAT_NEW, directory / FORMAT)
    fsync_directory(directory)


def now_rfc3339() -> str:
    """The current time in RFC 3339 format."""
    return datetime.now(UTC).isoformat(timespec="seconds")
