"""A `msgspec.structs.replace` that also works on a `NativeStruct` in compiled modules."""

import msgspec


def replace[S: msgspec.Struct](struct: S, **changes: object) -> S:
    """A copy with these fields changed."""
    return type(struct)(**{name: getattr(struct, name) for name in struct.__struct_fields__} | changes)
