"""Prints the effective settings as YAML, for `allsource config check`.

The output includes defaults. Secrets are masked. The mask is too short to be a secret, so the loader
rejects the output if it is used as a config file unchanged.
"""

from __future__ import annotations

from typing import Any

import yaml

from allsource.config.durability import guarantee_of
from allsource.config.fields import NODES, SECTIONS, fields_of
from allsource.config.schema import Settings
from allsource.config.values import Count


def describe(settings: Settings) -> str:
    """The settings as YAML in schema order, below a comment that states the durability guarantee."""
    promise = guarantee_of(settings)
    top = _scalars(settings)
    if promise.durability != settings.durability:
        del top["durability"]  # it has no effect with this backend
    for section in SECTIONS:
        top[section] = _scalars(getattr(settings, section))
    top[NODES] = [_scalars(node) for node in settings.nodes]
    text: str = yaml.safe_dump(top, sort_keys=False, allow_unicode=True, width=1000)
    return f"# durability {promise.durability}: {promise.meaning}\n{text}"


def _scalars(part: Any) -> dict[str, Any]:
    """The scalar settings of one object, in config file syntax. Unset ones are omitted."""
    values: dict[str, Any] = {}
    cls: type = type(part)
    for key, setting in fields_of(cls).items():
        text = setting.kind.show(getattr(part, setting.field))
        if text:
            values[key] = int(text) if isinstance(setting.kind, Count) else text
    return values
