"""The settings that nodes report to each other, so that the status can show where they differ."""

from hashlib import sha256

from allsource.config.fields import all_settings
from allsource.config.schema import Settings
from allsource.config.values import Dsn, File, Secret

NOT_COMPARED = frozenset(
    (
        # These describe a machine, or are divided among its processes.
        *("listen", "http_listen", "log.format", "log.level", "limits.held_bytes_max"),
        *("storage.write_buffer_bytes", "storage.block_cache_bytes", "storage.background_jobs"),
        *("storage.scrub_bytes_per_s", "limits.disk_free_bytes_min"),
        # The cluster map has the value in use, and changes it without a restart.
        "replication_factor",
    )
)
CHARACTERS_MAX = 200
"""A longer value is shortened, so that the handshake stays small."""

_UNSET_MEANS = {"tls.mode": "require", "auth.anonymous": "refuse"}


def compared_settings(settings: Settings) -> dict[str, str]:
    """By dotted key, the values that should be the same on every node, in the syntax of the file.

    Secrets and the DSN are left out. A path may differ by machine, so a file is only `set` or `unset`."""
    values = {}
    for key, setting in all_settings():
        if key in NOT_COMPARED or isinstance(setting.kind, Secret | Dsn):
            continue
        section = key.rpartition(".")[0]
        value = getattr(getattr(settings, section) if section else settings, setting.field)
        if isinstance(setting.kind, File):
            text = "set" if value else ""
        else:
            text = setting.kind.show(tuple(sorted(value)) if isinstance(value, tuple) else value)
        values[key] = _shortened(text or _UNSET_MEANS.get(key, "unset"))
    return values


def _shortened(text: str) -> str:
    if len(text) <= CHARACTERS_MAX:
        return text
    end = f"... (SHA-256 {sha256(text.encode()).hexdigest()[:8]})"
    return text[: CHARACTERS_MAX - len(end)] + end
