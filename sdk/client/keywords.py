"""The further keyword arguments of `Client.consumer` and `Client.read_model`. Each is a field of `Options`,
and None by default."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import Parameter, signature
from typing import Any, ParamSpec, TypedDict, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


class ConsumerKeywords(TypedDict, total=False):
    """Those of any consumer."""

    handler_timeout_s: float | None


class ReadModelKeywords(ConsumerKeywords, total=False):
    """Those of a read model."""

    clear: Callable[[Any], Any] | None


def takes(keywords: type) -> Callable[[Callable[_P, _T]], Callable[_P, _T]]:
    """Decorates a method with `**more: Unpack[keywords]`. Its signature then lists each of them, and any
    other raises `TypeError`."""

    def decorate(method: Callable[_P, _T]) -> Callable[_P, _T]:
        *named, _ = signature(method).parameters.values()
        more = [
            Parameter(name, Parameter.KEYWORD_ONLY, default=None, annotation=kind.__forward_arg__)
            for name, kind in keywords.__annotations__.items()
        ]
        whole = signature(method).replace(parameters=[*named, *more])

        @wraps(method)
        def checked(*arguments: _P.args, **options: _P.kwargs) -> _T:
            whole.bind(*arguments, **options)
            return method(*arguments, **options)

        vars(checked)["__signature__"] = whole
        return checked

    return decorate
