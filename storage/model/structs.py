"""Base classes for the structs of compiled modules. This module is not compiled (`node.compiled`)."""

from typing import TypeAlias

import msgspec

NativeStruct: TypeAlias = msgspec.Struct  # noqa: UP040 (a base class)
"""Marks a struct that the compiled build turns into a C struct. `node.compiled.lowering` finds this base
by name. The result is no msgspec struct, so msgspec must never pack, decode, `replace` or hash it."""


class PackedStruct(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The base of structs that are packed as an array of exactly their fields. They inherit these options,
    because mypyc would drop them from their own class statements."""
