"""Codecs convert between the values of a class and an event's data.

pydantic models and dataclasses use pydantic, which is imported only for them. msgspec Structs, attrs
classes, dataclasses and NamedTuples use msgspec. Any other class needs its own codec.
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
        """The encoding of the data that `encode` returns: `allsource.JSON` or `allsource.BINARY`."""
        ...

    def encode(self, value: T) -> bytes:
        """Encode a value. Raises `ValueError` or `TypeError` if that is impossible."""
        ...

    def decode(self, data: bytes) -> T:
        """Decode data. Raises `ValueError` or `TypeError` if it is invalid."""
        ...


class _Msgspec(Generic[T]):
    """A JSON codec that uses msgspec."""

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
    """A JSON codec that uses pydantic, with the model's aliases."""

    encoding = JSON

    def __init__(self, cls: type[T]) -> None:
        from pydantic import TypeAdapter, ValidationError

        self._adapter = TypeAdapter(cls)
        self._error = ValidationError

    def encode(self, value: T) -> bytes:
        data = self._adapter.dump_json(value, by_alias=True, warnings=False)
        if _SECRET in data and not is_same(self, value, data):
            raise ValueError("a SecretStr is serialized as asterisks: give its field a serializer")
        _check_numbers(self, value, data, partial(self._adapter.dump_python, warnings=False))
        return data

    def decode(self, data: bytes) -> T:
        try:
            return self._adapter.validate_json(data)
        except self._error as error:  # pydantic's own message has several lines and a URL
            faults = [f"{_place(problem['loc'])}{problem['msg']}" for problem in error.errors()]
            raise ValueError("; ".join(faults)) from None


def _check_numbers(codec: Codec[T], value: T, data: bytes, plain: Callable[[T], object]) -> None:
    """Raise `ValueError` if NaN or an infinity was encoded as null, which an optional field would decode as
    None. `plain` converts a value to dicts and lists."""
    if b"null" not in data:
        return
    try:
        count = _count_not_finite(plain(value))
    except TypeError:  # pydantic makes no dicts of models in a set
        return
    if count and count > _count_not_finite(plain(codec.decode(data))):
        raise ValueError("NaN and Infinity are not JSON numbers, and would come back as None")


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
    except Exception as error:  # an unsupported type, or an undefined name
        raise InvalidRequest(
            f"{cls.__name__} cannot be stored as it is: {fault(error)}; change it, or give a codec with it"
        ) from error
    raise InvalidRequest(
        f"{cls.__name__} is not a pydantic model, msgspec Struct, attrs class, dataclass or NamedTuple: "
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
    """Encode a value and check that it can be decoded, because stored data is permanent and a dataclass
    does not validate its fields. Raises `InvalidRequest`."""
    try:
        data = codec.encode(value)
        back = codec.decode(data)
        is_whole = codec.encode(back) == data or is_same(codec, value, data)
    except Exception as error:  # a class's own validation may raise anything
        raise InvalidRequest(f"this {type(value).__name__} cannot be stored: {fault(error)}") from error
    if not is_whole:
        raise InvalidRequest(
            f"this {type(value).__name__} cannot be stored: a part of it would be lost, as the fields of a "
            "subclass are where a field's type names its base"
        )
    return data


def is_same(codec: Codec[T], value: T, data: bytes) -> bool:
    """Whether the value survives a round trip. Values that cannot be compared count as equal."""
    back, again = codec.decode(data), codec.decode(data)
    try:
        return bool(back == value or back != again)
    except Exception:  # for example numpy arrays
        return True


def fault(error: Exception) -> str:
    """The message for an error of a codec or of a class's own validation."""
    return str(error) if isinstance(error, ValueError | TypeError) else repr(error)
