"""The schema as a list: each setting's YAML key, field, kind and default.

The list is derived from the dataclasses in `schema`, so the loader, `describe` and the test of the
reference page always agree with them.
"""

from collections.abc import Iterator
from dataclasses import MISSING, dataclass, fields
from functools import cache
from typing import Any, get_type_hints

import yaml

from allsource.config.durability import guarantee_of
from allsource.config.schema import (
    AuthSettings,
    HttpSettings,
    Limits,
    LogSettings,
    ScavengeSettings,
    Settings,
    StorageSettings,
    TlsSettings,
)
from allsource.config.values import Count, Duration, Processes, ValueKind

SECTIONS: dict[str, type] = {
    "limits": Limits,
    "storage": StorageSettings,
    "scavenge": ScavengeSettings,
    "http": HttpSettings,
    "tls": TlsSettings,
    "auth": AuthSettings,
    "log": LogSettings,
}
"""The top-level keys that hold a mapping, and the class that each one is loaded into."""

NODES = "nodes"
"""The key that holds a list of nodes."""


@dataclass(frozen=True)
class SettingField:
    """One scalar setting. `default` is None if the file must give a value, or if it is computed."""

    key: str
    field: str
    kind: ValueKind
    default: Any


@cache
def fields_of(cls: type) -> dict[str, SettingField]:
    """The scalar settings of a schema class by key, in declaration order."""
    hints = get_type_hints(cls, include_extras=True)
    settings = {}
    for field in fields(cls):
        for kind in getattr(hints[field.name], "__metadata__", ()):
            key = field.name.removesuffix("_ms") if isinstance(kind, Duration) else field.name
            default = None if field.default is MISSING else field.default
            settings[key] = SettingField(key, field.name, kind, default)
    return settings


def all_settings() -> Iterator[tuple[str, SettingField]]:
    """Every setting with its dotted key (`limits.event_bytes_max`), except the per-node settings."""
    for key, setting in fields_of(Settings).items():
        yield key, setting
    for section, cls in SECTIONS.items():
        for key, setting in fields_of(cls).items():
            yield f"{section}.{key}", setting


def keys_of(cls: type) -> list[str]:
    """The keys allowed in the mapping that is loaded into `cls`."""
    extra = [*SECTIONS, NODES] if cls is Settings else []
    return [*fields_of(cls), *extra]


def describe(settings: Settings) -> str:
    """The settings as YAML in schema order, below a comment that states the durability guarantee.

    It includes defaults. Secrets are masked. The mask is too short to be a secret, so the loader rejects
    the output if it is used as a config file unchanged.
    """
    promise = guarantee_of(settings)
    top = _scalars(settings)
    if promise.durability != settings.durability:
        del top["durability"]  # it has no effect with this backend
    for section in SECTIONS:
        top[section] = _scalars(getattr(settings, section))
    top[NODES] = [_scalars(node) for node in settings.machines]
    text: str = yaml.safe_dump(top, sort_keys=False, allow_unicode=True, width=1000)
    return f"# durability {promise.durability}: {promise.meaning}\n{text}"


def _scalars(part: Any) -> dict[str, Any]:
    """The scalar settings of one object, in config file syntax. Unset ones are omitted."""
    values: dict[str, Any] = {}
    cls: type = type(part)
    for key, setting in fields_of(cls).items():
        text = setting.kind.show(getattr(part, setting.field))
        if text:
            values[key] = (
                int(text) if isinstance(setting.kind, Count | Processes) and text.isdigit() else text
            )
    return values
