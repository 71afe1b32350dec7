"""Run-time support for the classes in lowered modules."""

from typing import ClassVar


def interpreted[T](cls: T) -> T:
    """Keep a class interpreted, as any decorator unknown to mypyc does."""
    return cls


class LoweredStruct:
    """The base class of a lowered `NativeStruct`. It compares, copies and prints like the original."""

    __struct_fields__: ClassVar[tuple[str, ...]] = ()
    __struct_types__: ClassVar[tuple[str, ...]] = ()

    def __reduce__(self) -> tuple[type[object], tuple[object, ...]]:
        return type(self), tuple([getattr(self, name) for name in self.__struct_fields__])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, LoweredStruct) and self.__reduce__() == other.__reduce__()

    def __repr__(self) -> str:
        fields = ", ".join([f"{name}={getattr(self, name)!r}" for name in self.__struct_fields__])
        return f"{type(self).__name__}({fields})"
