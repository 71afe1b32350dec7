"""Codecs: how values of a class become an event's data, and come back.

One is found for pydantic's models and dataclasses (pydantic itself does the work, and is only loaded if the
class comes from it), and for msgspec's Structs, attrs classes, dataclasses and NamedTuples (msgspec does).
Any other class brings a codec of its own.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable
from functools import partial
from math import isfinite
from typing import Any, Generic, Protocol, TypeVar, get_origin

import msgspec

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import JSON

T = TypeVar("T")


class Codec(Protocol[T]):
    """What `register(..., codec=...)` takes."""

    @property
    def encoding(self) -> int:
        """`JSON` or `BINARY` (of `allsource.storage.model.events`): what `encode` makes."""
        ...

    def encode(self, value: T) -> bytes:
        """The value as data; raises `ValueError` or `TypeError` if it has none."""
        ...

    def decode(self, data: bytes) -> T:
        """The value of this data; raises `ValueError` or `TypeError` if it has none."""
        ...


class _Msgspec(Generic[T]):
    """JSON of msgspec."""

    encoding = JSON

    def __init__(self, cls: type[T]) -> None:
        for field in getattr(cls, "__attrs_attrs__", ()):
            if field.name.startswith("_"):
                raise TypeError(f"msgspec leaves out private fields of attrs classes, as {field.name}")
        self._encode = msgspec.json.Encoder().encode
        self.decode = msgspec.json.Decoder(cls).decode

    def encode(self, value: T) -> bytes:
        data = self._encode(value)
        _check_numbers(self, value, data, partial(msgspec.to_builtins, enc_hook=repr))
        return data


_SECRET = b"**********"
"""What pydantic writes in the place of a secret."""


class _Pydantic(Generic[T]):
    """JSON of pydantic, by the names that the model reads (its aliases)."""

    encoding = JSON

    def __init__(self, cls: type[T]) -> None:
        from pydantic import TypeAdapter, ValidationError

        self._adapter = TypeAdapter(cls)
        self._error = ValidationError

    def encode(self, value: T) -> bytes:
        data = self._adapter.dump_json(value, by_alias=True, warnings=False)
        if _SECRET in data and not is_same(self, value, data):
            raise ValueError(
                "a SecretStr is written as stars: give its field a serializer that says what to store"
            )
        _check_numbers(self, value, data, partial(self._adapter.dump_python, warnings=False))
        return data

    def decode(self, data: bytes) -> T:
        try:
            return self._adapter.validate_json(data)
        except self._error as error:  # its own text has several lines, and an address on the web
            faults = [f"{_place(one['loc'])}{one['msg']}" for one in error.errors()]
            raise ValueError("; ".join(faults)) from None


def _check_numbers(codec: Codec[T], value: T, data: bytes, plain: Callable[[T], object]) -> None:
    """Raise `ValueError` if NaN or an infinity was written as null, which an optional field reads as None.
    `plain` makes dicts and lists of a value."""
    if b"null" not in data:
        return
    try:
        count = _count_not_finite(plain(value))
    except TypeError:  # pydantic makes no dicts of models in a set
        return
    if count and count > _count_not_finite(plain(codec.decode(data))):
        raise ValueError("NaN and Infinity are no JSON numbers, and would come back as None")


def _count_not_finite(value: object) -> int:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple | set | frozenset | deque):
        return sum(map(_count_not_finite, value))
    return isinstance(value, float) and not isfinite(value)


def _place(location: tuple[int | str, ...]) -> str:
    return f"{'.'.join(map(str, location))}: " if location else ""


def codec_for(cls: type[T]) -> Codec[T]:
    """The codec of a class; raises `InvalidRequest` if none is known for its kind, or for its fields."""
    kind = get_origin(cls) or cls  # `Cart` of `Cart[int]`
    try:
        if hasattr(kind, "__pydantic_validator__"):
            return _Pydantic(cls)
        if _is_known_to_msgspec(kind):
            return _Msgspec(cls)
    except Exception as error:  # a type that they do not know, a name that is not defined
        raise InvalidRequest(
            f"{cls.__name__} cannot be stored as it is: {fault(error)}; change it, or give a codec with it"
        ) from error
    raise InvalidRequest(
        f"{cls.__name__} is no pydantic model, msgspec Struct, attrs class, dataclass or NamedTuple: "
        "make it one, or give a codec with it"
    )


def _is_known_to_msgspec(cls: Any) -> bool:
    return (
        dataclasses.is_dataclass(cls)
        or issubclass(cls, msgspec.Struct)
        or hasattr(cls, "__attrs_attrs__")
        or (issubclass(cls, tuple) and hasattr(cls, "_fields"))
    )


def encoded(codec: Codec[T], value: T) -> bytes:
    """The value as data that can be read again, for what is stored is stored for ever. A dataclass, for
    one, does not look at its fields by itself. Raises `InvalidRequest`."""
    try:
        data = codec.encode(value)
        back = codec.decode(data)
        is_whole = codec.encode(back) == data or is_same(codec, value, data)
    except Exception as error:  # a class may check its values itself, and raise what it likes
        raise InvalidRequest(f"this {type(value).__name__} cannot be stored: {fault(error)}") from error
    if not is_whole:
        raise InvalidRequest(
            f"this {type(value).__name__} cannot be stored: a part of it would be lost, as the fields of a "
            "subclass are where a field's type names its base"
        )
    return data


def is_same(codec: Codec[T], value: T, data: bytes) -> bool:
    """Whether the value comes back from its data as it was. Where values cannot be compared by what they
    hold, it is taken to be so."""
    back, again = codec.decode(data), codec.decode(data)
    try:
        return bool(back == value or back != again)
    except Exception:  # arrays of numpy, for one
        return True


def fault(error: Exception) -> str:
    """What a codec, or a class's own check, has against a value. Only some errors say it in words."""
    return str(error) if isinstance(error, ValueError | TypeError) else repr(error)
