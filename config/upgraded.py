"""Recognizes the data directories of release 0.1, whose configuration files stay valid.

The loader cannot open a database, which a running node has locked. It reads two files of the directory:
`FORMAT`, and `MIGRATED`, which the migration to log format 2 leaves.
"""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path

from allsource.config.schema import Settings

_FORMAT, _MIGRATED = "FORMAT", "MIGRATED"
_LOG_FORMAT_1 = 1
_CHECKPOINTS_MAX = 1000
"""The most that the setting allows. The release had no limit."""


def is_upgraded(directory: Path, cluster_id: str, node_id: str) -> bool:
    """Whether release 0.1 created `directory` for this node."""
    try:
        stored = json.loads((directory / _FORMAT).read_bytes())
        is_old = stored["format"] == _LOG_FORMAT_1 or (directory / _MIGRATED).exists()
        return is_old and (stored["cluster_id"], stored["node_id"]) == (cluster_id, node_id)
    except (OSError, ValueError, TypeError, KeyError):  # opening the store reports the error
        return False


def data_dir_of(folder: Path, written: Path, cluster_id: str, node_id: str) -> Path:
    """Resolve a node's `data_dir`. A relative path starts at `folder`, the config file's directory. Release
    0.1 started at the working directory; its data is used if `folder` has none."""
    usual = folder / written
    if not os.path.exists(usual / _FORMAT) and is_upgraded(written, cluster_id, node_id):
        return Path(os.path.abspath(written))
    return usual


def with_old_defaults(settings: Settings) -> tuple[Settings, list[str]]:
    """The settings of a node whose data was migrated, and the rows of `compat.FORMS` that they use. Where
    the file leaves a newer key out, the node behaves as release 0.1 did."""
    http, limits, forms = settings.http, settings.limits, [waiver.form for waiver in settings.waived]
    if "http.allowed_hosts" in settings.left_out:
        http = replace(http, programs_use_any_host=True)
        forms.append("any_host")
    if "http.msgpack_data" in settings.left_out:
        http = replace(http, msgpack_data="values")
        forms.append("msgpack_values")
    if "limits.checkpoints_max" in settings.left_out:
        limits = replace(limits, checkpoints_max=_CHECKPOINTS_MAX)
        forms.append("checkpoints_max")
    if "limits.reserved_streams" in settings.left_out:
        limits = replace(limits, reserved_streams="allow")
        forms.append("reserved_streams")
    http = replace(http, compact_retries=True)
    return replace(settings, http=http, limits=limits), list(dict.fromkeys(forms))
