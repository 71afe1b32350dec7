"""Values of every kind of class round-trip through events, and values that cannot are rejected."""

import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, NamedTuple

import attrs
import msgspec
import pydantic
import pytest

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import BINARY, NewEvent
from allsource.typed import EventTypes, UnreadableEvent

WHEN = datetime(2026, 1, 31, 12, tzinfo=UTC)


@dataclass(frozen=True)
class Data:
    total: int
    at: datetime | None = None


class Struct(msgspec.Struct, frozen=True):
    total: int
    at: datetime | None = None


@attrs.frozen
class Attrs:
    total: int
    at: datetime | None = None


class Tuple(NamedTuple):
    total: int
    at: datetime | None = None


class Model(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(frozen=True)
    total: int = pydantic.Field(alias="sum")
    price: Decimal = Decimal("1.10")
    at: datetime | None = None


@pydantic.dataclasses.dataclass(frozen=True)
class ModelData:
    total: int
    at: datetime | None = None


VALUES: list[Any] = [
    Data(5, WHEN),
    Struct(5, WHEN),
    Attrs(5, WHEN),
    Tuple(5, WHEN),
    Model(sum=5, at=WHEN),
    ModelData(5, WHEN),
]


def types_of(*classes: type[Any]) -> EventTypes[Any]:
    types: EventTypes[Any] = EventTypes()
    for cls in classes:
        types.register(cls.__name__)(cls)
    return types


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_a_value_round_trips(value: Any) -> None:
    types = types_of(*map(type, VALUES))
    event = types.to_event(value, {"user": "ada"})
    assert (event.type, event.metadata) == (type(value).__name__, b'{"user":"ada"}')
    back = types.to_value(event)
    assert back == value
    assert type(back) is type(value)


@pytest.mark.parametrize(
    "value",
    [
        Data("five"),  # type: ignore[arg-type]  # a dataclass takes it
        Struct("five"),  # type: ignore[arg-type]
        Attrs(object()),  # type: ignore[arg-type]
        Data(float("nan")),  # type: ignore[arg-type]
        Model.model_construct(total="five"),
    ],
    ids=lambda value: type(value).__name__,  # some reprs contain a memory address
)
def test_a_value_that_could_not_be_read_back_is_not_stored(value: Any) -> None:
    with pytest.raises(InvalidRequest, match=f"this {type(value).__name__} cannot be stored"):
        types_of(type(value)).to_event(value)


@pytest.mark.parametrize(("cls", "field"), [(Data, "total"), (Model, "sum")])
def test_data_that_does_not_fit_its_class_gives_a_clear_error(cls: type[Any], field: str) -> None:
    event = NewEvent.json(cls.__name__, {field: "five"})
    with pytest.raises(
        UnreadableEvent, match=f"its data is not a valid {cls.__name__}: .*{field}"
    ) as caught:
        types_of(cls).to_value(event)
    assert caught.value.event is event
    assert "\n" not in caught.value.message


@dataclass
class Checked:
    total: int

    def __post_init__(self) -> None:
        assert self.total >= 0, "less than nothing"


def test_a_class_may_reject_a_value_with_any_exception() -> None:
    types = types_of(Checked)
    with pytest.raises(
        UnreadableEvent, match=r"its data is not a valid Checked: AssertionError.*less than nothing"
    ):
        types.to_value(NewEvent.json("Checked", {"total": -1}))
    value = Checked(1)
    value.total = -1
    with pytest.raises(InvalidRequest, match="this Checked cannot be stored: AssertionError"):
        types.to_event(value)


class Plain:
    """A class without a known codec."""

    def __init__(self, name: str) -> None:
        self.name = name


class PlainCodec:
    encoding = BINARY

    def encode(self, value: Plain) -> bytes:
        return value.name.encode("latin-1")

    def decode(self, data: bytes) -> Plain:
        return Plain(data.decode("latin-1"))


def test_any_other_class_needs_its_own_codec() -> None:
    with pytest.raises(InvalidRequest, match=r"Plain is not a pydantic model, .*give a codec"):
        types_of(Plain).close()
    types: EventTypes[Plain] = EventTypes()
    types.register("Plain", codec=PlainCodec())(Plain)
    event = types.to_event(Plain("é"))
    assert (event.data, event.encoding) == (b"\xe9", BINARY)
    assert types.to_value(event).name == "é"
    with pytest.raises(UnreadableEvent, match="binary"):
        types.to_value(NewEvent.json("Plain", "é"))


@dataclass
class Either:
    one: Data | Checked


@dataclass
class Lost:
    one: Unknown  # type: ignore[name-defined]  # noqa: F821  # a name that was moved away


@attrs.define
class Private:
    _total: int = 0


@pytest.mark.parametrize(
    ("cls", "why"), [(Either, "more than one dataclass"), (Lost, "Unknown"), (Private, "_total")]
)
def test_a_class_whose_fields_have_no_codec_is_reported_at_startup(cls: type[Any], why: str) -> None:
    with pytest.raises(InvalidRequest, match=f"{cls.__name__} cannot be stored as it is: .*{why}"):
        types_of(cls).close()


@dataclass(frozen=True)
class Discounted(Data):
    discount: int = 0


@dataclass
class Holding:
    data: Data


def test_a_value_that_would_lose_data_is_not_stored() -> None:
    types = types_of(Holding)
    with pytest.raises(
        InvalidRequest, match="this Holding cannot be stored: data has the class Discounted"
    ):
        types.to_event(Holding(Discounted(5, None, 2)))
    assert types.to_value(types.to_event(Holding(Data(5)))) == Holding(Data(5))


class Login(pydantic.BaseModel):
    user: str
    token: pydantic.SecretStr


class StoredLogin(Login):
    @pydantic.field_serializer("token")
    def _as_it_is(self, token: pydantic.SecretStr) -> str:
        return token.get_secret_value()


def test_a_secret_is_not_stored_as_asterisks() -> None:
    types = types_of(Login, StoredLogin)
    token = pydantic.SecretStr("hunter2")
    with pytest.raises(InvalidRequest, match="this Login cannot be stored: token is a secret") as caught:
        types.to_event(Login(user="ada", token=token))
    assert "hunter2" not in caught.value.message
    for value in (
        StoredLogin(user="*" * 10, token=token),
        Login(user="*" * 10, token=pydantic.SecretStr("")),
    ):
        assert types.to_value(types.to_event(value)) == value


class Unlike(msgspec.Struct, eq=False):
    """Instances are never equal, and the set has no defined order."""

    names: set[str]


def test_a_value_that_cannot_be_compared_is_stored() -> None:
    types = types_of(Unlike)
    names = {str(number) for number in range(100)}
    for removed in range(100):  # varies the set's internal order
        names = {*names, "new"} - {str(removed)}
        assert types.to_value(types.to_event(Unlike(names))).names == names


@pytest.mark.process
def test_no_library_is_loaded_that_the_classes_do_not_need() -> None:
    line = "import sys, allsource.typed; print(*{name.partition('.')[0] for name in sys.modules})"
    run = subprocess.run([sys.executable, "-c", line], capture_output=True, text=True, check=True)
    assert not {"pydantic", "attrs", "attr", "rocksdict", "aiohttp", "asyncpg"} & set(run.stdout.split())


@dataclass
class Readings:
    values: list[float | None]


class ReadingsModel(pydantic.BaseModel):
    values: list[float | None]


@pytest.mark.parametrize("cls", [Readings, ReadingsModel])
@pytest.mark.parametrize("number", ["nan", "inf", "-inf"])
def test_a_non_finite_number_does_not_become_none(cls: Any, number: str) -> None:
    types = types_of(cls)
    assert types.to_event(cls(values=[1.5, None])).data == b'{"values":[1.5,null]}'
    with pytest.raises(InvalidRequest, match="would come back as None"):
        types.to_event(cls(values=[1.5, float(number)]))


def test_a_model_may_define_its_own_encoding_of_infinity() -> None:
    class Spelled(ReadingsModel):
        model_config = pydantic.ConfigDict(ser_json_inf_nan="strings")

    event = types_of(Spelled).to_event(Spelled(values=[None, float("inf")]))
    assert event.data == b'{"values":[null,"Infinity"]}'


def test_a_set_of_models_with_none_in_them_is_stored() -> None:
    class Several(pydantic.BaseModel):
        models: set[Model]

    assert b"null" in types_of(Several).to_event(Several(models={Model(sum=1)})).data
