"""Decodes classes whose annotations have a type alias that contains itself, as the usual one for JSON does.

msgspec expands such an alias without end. So it gets a copy of the annotation in which a *stand-in* class
replaces the items of containers, and calls a hook for each value of that class. A record's annotations
cannot be replaced, so a record that leads to such an alias has a stand-in too. That decodes the record's
fields, and passes them to its constructor.
"""

import dataclasses
from collections.abc import Callable
from functools import partial
from types import get_original_bases
from typing import (
    Annotated,
    Any,
    Final,
    Generic,
    NotRequired,
    ReadOnly,
    Required,
    TypeAliasType,
    TypeVar,
    Union,
    get_args,
    get_origin,
)

import msgspec

from allsource.typed.fields import Field, declared_fields

type Hook = Callable[[Any, Any], object]


class _StandIn(type):
    """The class of stand-ins."""

    decode: Callable[[bytes], Any]

    def __instancecheck__(cls, instance: object) -> bool:
        """msgspec checks what the hook returns."""
        return True


def decoder_of(cls: Any, hook: Hook) -> Callable[[bytes], Any]:
    """Like `msgspec.json.Decoder(cls, dec_hook=hook).decode`. Raises `TypeError`."""
    if _leads_to_cycle(cls, (), set()):
        return _Rewriter(hook).decoder(cls)
    try:
        return msgspec.json.Decoder(cls, dec_hook=hook).decode
    except TypeError as error:
        for field in declared_fields(get_origin(cls) or cls):
            if "ForwardRef(" in repr(field.annotation):
                raise TypeError(
                    f"the type of its field {field.name} names itself in quotes, which works only in an"
                    " alias that is declared with the statement `type`"
                ) from error
        raise


def _meaning(annotation: Any) -> Any:
    """What an alias or a `NewType` stands for; None for any other annotation."""
    if isinstance(origin := get_origin(annotation), TypeAliasType):
        arguments = dict(zip(origin.__type_params__, get_args(annotation), strict=False))
        used = getattr(origin.__value__, "__parameters__", ())
        return origin.__value__[*(arguments.get(each, Any) for each in used)] if used else origin.__value__
    if isinstance(annotation, TypeAliasType):
        return annotation.__value__
    return getattr(annotation, "__supertype__", None)


def _type_arguments(record: Any) -> dict[Any, Any]:
    """What the type variables of a generic record and of its bases stand for."""
    cls = get_origin(record) or record
    arguments = dict(zip(getattr(cls, "__parameters__", ()), get_args(record), strict=False))
    inherited: dict[Any, Any] = {}
    for base in get_original_bases(cls) if isinstance(cls, type) else ():
        if get_origin(base) is not Generic:
            inherited |= _type_arguments(_applied(base, arguments))
    return inherited | arguments


def _applied(annotation: Any, arguments: dict[Any, Any]) -> Any:
    """The annotation with these arguments in place of its type variables."""
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, annotation)
    used = getattr(annotation, "__parameters__", ()) if get_origin(annotation) else ()
    return annotation[*(arguments.get(each, each) for each in used)] if used else annotation


def _leads_to_cycle(annotation: Any, aliases: tuple[Any, ...], records: set[Any]) -> bool:
    """`aliases` are being expanded. A record ends that, because msgspec analyses each only once."""
    origin = get_origin(annotation) or annotation
    if (meaning := _meaning(annotation)) is not None:
        return annotation in aliases or _leads_to_cycle(meaning, (*aliases, annotation), records)
    if any(_leads_to_cycle(each, aliases, records) for each in get_args(annotation)):
        return True
    if not isinstance(origin, type) or origin in records:
        return False
    records.add(origin)
    return any(_leads_to_cycle(field.annotation, (), records) for field in declared_fields(origin))


class _Rewriter:
    """Builds the stand-ins of one class."""

    def __init__(self, hook: Hook) -> None:
        self._other_hook = hook
        self._stand_ins: dict[Any, _StandIn] = {}

    def decoder(self, annotation: Any) -> Callable[[bytes], Any]:
        return self._decoder(self._rewritten(annotation))

    def _decoder(self, rewritten: Any) -> Callable[[bytes], Any]:
        return msgspec.json.Decoder(rewritten, dec_hook=self._hook).decode

    def _hook(self, cls: Any, value: object) -> object:
        if not isinstance(cls, _StandIn):
            return self._other_hook(cls, value)
        try:
            return cls.decode(msgspec.json.encode(value))
        except msgspec.ValidationError as error:  # msgspec adds the place only to other errors
            raise ValueError(str(error)) from None

    def _rewritten(self, annotation: Any) -> Any:
        origin, arguments = get_origin(annotation), get_args(annotation)
        if origin in (Required, NotRequired, ReadOnly):
            return self._rewritten(arguments[0])
        if not _leads_to_cycle(annotation, (), set()):
            return annotation
        if (meaning := _meaning(annotation)) is not None:
            return self._rewritten(meaning)
        if origin in (Union, Annotated, Final):
            inner = tuple(map(self._rewritten, arguments))
        elif _leads_to_cycle(origin or annotation, (), set()):
            return self._stand_in(annotation, self._record_decoder)
        else:
            inner = tuple(map(self._item, arguments))
        return origin[inner[0] if len(inner) == 1 else inner]

    def _item(self, annotation: Any) -> Any:
        """The type of a container's items."""
        is_recursive = _leads_to_cycle(annotation, (), set())
        return self._stand_in(annotation, self.decoder) if is_recursive else annotation

    def _stand_in(self, annotation: Any, decoder: Callable[[Any], Callable[[bytes], Any]]) -> _StandIn:
        if (key := (annotation, decoder)) not in self._stand_ins:
            self._stand_ins[key] = stand_in = _StandIn(getattr(annotation, "__name__", "item"), (), {})
            stand_in.decode = decoder(annotation)
        return self._stand_ins[key]

    def _record_decoder(self, annotation: Any) -> Callable[[bytes], Any]:
        cls, arguments = get_origin(annotation) or annotation, _type_arguments(annotation)
        config = getattr(cls, "__struct_config__", None)
        names = ("array_like", "tag", "tag_field", "forbid_unknown_fields")
        options = {name: getattr(config, name) for name in names if config}
        options.setdefault("array_like", issubclass(cls, tuple))
        fields = [
            self._field(cls, field._replace(annotation=_applied(field.annotation, arguments)))
            for field in declared_fields(cls)
        ]
        decode = self._decoder(msgspec.defstruct(cls.__name__, fields, kw_only=True, **options))
        return partial(_constructed, cls, decode)

    def _field(self, cls: Any, field: Field) -> tuple[str, Any, Any]:
        """The constructor has the defaults, and reports a missing field."""
        try:
            annotation = self._rewritten(field.annotation)
            self._decoder(annotation)
        except TypeError as error:
            raise TypeError(
                f"the type of its field {cls.__name__}.{field.name} cannot be decoded, and may be"
                f" declared as Any if the value is JSON ({error})"
            ) from error
        is_required = field.name in getattr(cls, "__required_keys__", ())
        default = msgspec.NODEFAULT if is_required else msgspec.UNSET
        return field.name, annotation, msgspec.field(name=field.key, default=default)


def _constructed(cls: Any, decode: Callable[[bytes], Any], data: bytes) -> Any:
    decoded = msgspec.structs.asdict(decode(data))
    values = {name: value for name, value in decoded.items() if value is not msgspec.UNSET}
    declared = (
        dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else getattr(cls, "__attrs_attrs__", ())
    )
    later = {each.name: values.pop(each.name) for each in declared if not each.init and each.name in values}
    aliases = {each.name: getattr(each, "alias", each.name) for each in declared}
    record = cls(**{aliases.get(name, name): value for name, value in values.items()})
    for name, value in later.items():
        object.__setattr__(record, name, value)
    return record
