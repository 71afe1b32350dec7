"""A `msgspec.structs.replace` that also works on a `NativeStruct` in compiled modules."""

from __future__ import annotations

from typing import TypeVar

import msgspec

_S = TypeVar("_S", bound=msgspec.Struct)


def replace(struct: _S, **changes: object) -> _S:
    """A copy with these fields changed."""
    return type(struct)(**{name: getattr(struct, name) for name in struct.__struct_fields__} | changes)
