"""Both msgpack libraries produce the same bytes."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Struct

from allsource.storage.model.packing import pack


class Name(str):
    """A `str` subclass, such as an application might use for stream ids."""


@given(
    st.recursive(
        st.none()
        | st.booleans()
        | st.integers(-(2**63), 2**64 - 1)
        | st.floats()
        | st.text(max_size=40)
        | st.text(max_size=3).map(Name)
        | st.binary(max_size=300),
        lambda inner: (
            st.lists(inner, max_size=20)
            | st.lists(inner, max_size=3).map(tuple)
            | st.dictionaries(st.text(max_size=3) | st.integers(0, 9), inner, max_size=20)
        ),
        max_leaves=30,
    )
)
def test_packing_gives_the_bytes_of_msgpack(value: object) -> None:
    """Two libraries are used, the faster one first. The receiver must not see a difference."""
    assert pack(value) == msgpack.packb(value)


def test_a_struct_that_is_an_array_is_packed_as_one() -> None:
    """With either library, because the struct may contain a name that msgspec does not accept."""

    class Row(Struct, array_like=True):
        name: str
        numbers: tuple[int, ...]

    assert pack(Row("a", (1, 2))) == pack(Row(Name("a"), (1, 2))) == msgpack.packb(["a", [1, 2]])


@pytest.mark.parametrize("value", ["\ud800", 2**64, -(2**63) - 1, object()])
def test_values_that_msgpack_cannot_represent_are_rejected(value: object) -> None:
    with pytest.raises((ValueError, OverflowError, TypeError)):
        pack(value)
