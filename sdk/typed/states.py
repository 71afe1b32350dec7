"""Converts between a state and the data of its snapshot, without changing anything about the state."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, NamedTuple, get_args, get_origin

from allsource.storage.model.errors import InvalidRequest
from allsource.typed.codecs import Codec, codec_for, encoded, fault, is_same
from allsource.typed.comparison import other_state
from allsource.typed.conversions import Conversions, conversions_of, converted
from allsource.typed.fields import Field, attributes_of, fields_of, shape_of


class InexactState(InvalidRequest):
    """A state would not come back exactly from a snapshot."""

    is_equal = False
    """Whether it would come back equal by its own `==`."""


class Encoded(NamedTuple):
    """A state as a snapshot holds it."""

    data: bytes
    unset: tuple[int, ...] = ()
    """For each pydantic model in the state, a bit for each field that is not in `model_fields_set`. JSON
    does not say that, and `exclude_unset` depends on it."""
    conversions: Conversions | None = None


def class_name(cls: type[Any]) -> str:
    """The name in a snapshot's kind. Another module may have its own `Order`, and `Cart[int]` is not
    `Cart[str]`."""
    parameters = get_args(cls)
    return f"{cls.__module__}.{cls.__qualname__}{list(parameters) if parameters else ''}"


class StateCodec[S]:
    """The codec of a state's class. Unless it is the user's own, it checks each state that it encodes."""

    def __init__(self, cls: type[S], initial: Callable[[], S], own: Codec[S] | None) -> None:
        self.cls, self._initial, self._own = cls, initial, own
        self._codec = own or codec_for(cls)
        self.encoding = self._codec.encoding
        self.name = class_name(cls)

    @cached_property
    def shape(self) -> str:
        """Describes the class, and the attributes that its instances have without declaring them."""
        codec = type(self._own).__qualname__ if self._own else ""
        return f"{shape_of(self.cls)}{sorted(attributes_of(self._initial()))}{codec}"

    def encode(self, state: S) -> Encoded:
        """Raises `InexactState`."""
        is_equal = False
        try:
            if self._own is not None:
                result = Encoded(encoded(self._own, state))
                if is_same(self._own, state, result.data):
                    return result
                why = "its codec would return another state"
            else:
                result = Encoded(self._codec.encode(state), self._unset(state))
                if difference := other_state(state, back := self.decode(*result)):
                    with suppress(Exception):  # the difference explains more than a failed conversion
                        result = result._replace(conversions=conversions_of(state, back))
                        difference = other_state(state, self.decode(*result))
                if not difference:
                    return result
                why, is_equal = str(difference), is_same(self._codec, state, result.data)
        except InvalidRequest as rejection:
            raise InexactState(rejection.message) from rejection
        except Exception as failure:  # the class's own validation may raise anything
            why = fault(failure)
        error = InexactState(f"this {type(state).__name__} cannot be stored: {why}")
        error.is_equal = is_equal
        raise error

    def decode(self, data: bytes, unset: Sequence[int], conversions: Conversions | None) -> S:
        """Raises whatever the class's validation raises."""
        state = self._codec.decode(data)
        if conversions:
            state = converted(state, conversions, Field("", "", self.cls, None))
        for model, bits in zip(_models(state), unset, strict=False) if unset else ():
            names = [name for at, name in enumerate(type(model).model_fields) if bits >> at & 1]
            model.model_fields_set.difference_update(names)
        return state

    def _unset(self, state: S) -> tuple[int, ...]:
        is_pydantic = hasattr(get_origin(self.cls) or self.cls, "__pydantic_validator__")
        unset = [
            sum(1 << at for at, name in enumerate(type(model).model_fields) if name not in given)
            for model in (_models(state) if is_pydantic else ())
            for given in [model.model_fields_set]
        ]
        return tuple(unset) if any(unset) else ()


def _models(value: Any) -> Iterator[Any]:
    """The pydantic models in a value, in an order that a copy of the value has too."""
    if hasattr(value, "__pydantic_fields_set__"):
        yield value
    parts: Any = ()
    if isinstance(value, dict):
        parts = value.values()
    elif isinstance(value, (list, tuple, deque, set, frozenset)):
        parts = value
    elif fields := fields_of(type(value)):
        parts = [getattr(value, field.name, None) for field in fields]
    nested = [part for part in parts if not isinstance(part, (str, int, float))]
    for part in sorted(nested, key=repr) if isinstance(value, (set, frozenset)) else nested:
        yield from _models(part)
