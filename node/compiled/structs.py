"""What lowered modules make their classes with."""

from __future__ import annotations

from typing import ClassVar, TypeVar

_T = TypeVar("_T")


def interpreted(cls: _T) -> _T:
    """Keeps a class an ordinary one, as any decorator does that mypyc does not know."""
    return cls


class LoweredStruct:
    """What a `NativeStruct` becomes. It compares, copies and prints alike."""

    __struct_fields__: ClassVar[tuple[str, ...]] = ()

    def __reduce__(self) -> tuple[type[object], tuple[object, ...]]:
        return type(self), tuple([getattr(self, name) for name in self.__struct_fields__])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, LoweredStruct) and self.__reduce__() == other.__reduce__()

    def __repr__(self) -> str:
        fields = ", ".join([f"{name}={getattr(self, name)!r}" for name in self.__struct_fields__])
        return f"{type(self).__name__}({fields})"
