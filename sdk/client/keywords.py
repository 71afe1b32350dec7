"""The further keyword arguments of `Client.consumer` and `Client.read_model`. Each is a field of `Options`,
and None by default."""

from annotationlib import Format, get_annotations
from collections.abc import Callable
from functools import wraps
from inspect import Parameter, signature
from typing import Any, Literal, TypedDict

from allsource.storage.model.reads.notices import Notice


class ConsumerKeywords(TypedDict, total=False):
    """Those of `consumer`."""

    handler_timeout_s: float | None
    on_erased: Literal["keep"] | None


class ReadModelKeywords(TypedDict, total=False):
    """Those of `read_model`."""

    handler_timeout_s: float | None
    clear: Callable[[Any], Any] | None
    on_erased: Callable[[Notice, Any], Any] | Literal["keep"] | None


def takes[**P, T](keywords: type) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Decorates a method with `**more: Unpack[keywords]`. Its signature then lists each of them, and any
    other raises `TypeError`."""

    def decorate(method: Callable[P, T]) -> Callable[P, T]:
        *named, _ = signature(method).parameters.values()
        more = [
            Parameter(name, Parameter.KEYWORD_ONLY, default=None, annotation=text)
            for name, text in get_annotations(keywords, format=Format.STRING).items()
        ]
        whole = signature(method).replace(parameters=[*named, *more])

        @wraps(method)
        def checked(*arguments: P.args, **options: P.kwargs) -> T:
            whole.bind(*arguments, **options)
            return method(*arguments, **options)

        vars(checked)["__signature__"] = whole
        return checked

    return decorate
