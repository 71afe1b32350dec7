"""Derives the methods of a blocking class from those of its asynchronous counterpart.

A derived method has the parameters and the docstring of the original: type checkers and editors get them
through `ParamSpec`, and `help`, `inspect.signature` and `get_type_hints` through its attributes. So the two
forms of an API cannot differ.
"""

from annotationlib import Format, get_annotations
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from functools import wraps
from inspect import signature
from types import GenericAlias
from typing import Any, Concatenate, NamedTuple, get_args, get_type_hints

from allsource.common.blocking.lazy_thread import LazyThread
from allsource.storage.concurrency.loop_thread import LoopThread


class Blocking:
    """The base of a class whose methods call those of `_target`, which lives in the loop of `_thread`."""

    _thread: LoopThread | LazyThread
    _target: Any


def blocking[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]], *, writes: bool = False
) -> Callable[Concatenate[Blocking, P], T]:
    """The form of a coroutine method that waits for the result. `writes`: see `LoopThread.request`."""
    return _derived(method, lambda thread, call: thread.request(call, writes=writes))


def in_loop[**P, T](method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Blocking, P], T]:
    """The form of a plain method that changes the target, and must therefore run in its loop."""

    def forward(self: Blocking, /, *arguments: Any, **options: Any) -> Any:
        async def call() -> Any:
            return getattr(self._target, method.__name__)(*arguments, **options)

        return self._thread.request(call())

    return _named_like(method, forward)


def iterating[**P, T](
    method: Callable[Concatenate[Any, P], AsyncGenerator[T]], *, batch: int = 1000
) -> Callable[Concatenate[Blocking, P], Iterator[T]]:
    """The form of a method that returns an iterator for `for`. It fetches `batch` items at a time."""
    item = _return_text(method).removeprefix("AsyncGenerator[").removesuffix("]").removesuffix(", None")
    returns = _Returns(f"Iterator[{item}]", lambda own: GenericAlias(Iterator, get_args(own)[0]))
    return _derived(method, lambda thread, items: thread.each(items, batch), returns)


def wrapping[**P, T, R](
    method: Callable[Concatenate[Any, P], T], wrapper: Callable[[Any, T], R]
) -> Callable[Concatenate[Blocking, P], R]:
    """The form of a method that returns the result in the blocking class `wrapper`."""
    return _derived(method, wrapper, _Returns(wrapper.__name__, lambda _: wrapper))


def parameters_of[**P, R](
    method: Callable[Concatenate[Any, P], object],
) -> Callable[[Callable[..., R]], Callable[Concatenate[Any, P], R]]:
    """Decorates a method that passes `*arguments` and `**options` on to `method`, and adds to its work."""

    def decorate(forward: Callable[..., R]) -> Callable[..., R]:
        own = wraps(forward)(lambda: None)  # it keeps the annotations that are replaced below
        _copy_parameters(
            method, forward, _Returns(_return_text(own), lambda _: get_type_hints(own)["return"])
        )
        return forward

    return decorate


def constructor[T, **P](init: Callable[Concatenate[T, P], None], doc: str) -> classmethod[T, P, T]:
    """A class method `connect` that takes the arguments of `__init__` and returns a new instance."""

    def connect(cls: Any, /, *arguments: Any, **options: Any) -> Any:
        return cls(*arguments, **options)

    owner = init.__qualname__.rpartition(".")[0]
    connect.__doc__, connect.__module__, connect.__qualname__ = doc, init.__module__, f"{owner}.connect"
    _copy_parameters(init, connect, _Returns(owner, lambda _: init.__globals__[owner]))
    return classmethod(connect)


class _Returns(NamedTuple):
    """The return type of a derived method, where it is not the original's."""

    text: str
    derive: Callable[[Any], object]
    """Makes it from the original's."""


def _return_text(method: Callable[..., Any]) -> str:
    return str(get_annotations(method, format=Format.STRING)["return"])


def _derived(
    method: Callable[..., Any],
    finish: Callable[[LoopThread | LazyThread, Any], Any],
    returns: _Returns | None = None,
) -> Callable[..., Any]:
    name = method.__name__

    def forward(self: Blocking, /, *arguments: Any, **options: Any) -> Any:
        # By name, because a subclass of the target may override the method.
        return finish(self._thread, getattr(self._target, name)(*arguments, **options))

    return _named_like(method, forward, returns)


def _named_like(
    method: Callable[..., Any], forward: Callable[..., Any], returns: _Returns | None = None
) -> Callable[..., Any]:
    # Not `functools.wraps`: `unittest.mock` follows `__wrapped__`, and would mock a coroutine function.
    for attribute in ("__name__", "__qualname__", "__module__", "__doc__"):
        setattr(forward, attribute, getattr(method, attribute))
    _copy_parameters(method, forward, returns)
    return forward


def _copy_parameters(
    method: Callable[..., Any], forward: Callable[..., Any], returns: _Returns | None
) -> None:
    original = signature(method, annotation_format=Format.STRING)

    def annotate(format: Format, /) -> dict[str, Any]:
        """The original's annotations. They are evaluated here, because `forward` has other globals."""
        if format == Format.STRING:
            texts = get_annotations(method, format=format)
            return texts | {"return": returns.text} if returns else texts
        hints = get_type_hints(method, include_extras=True)
        return hints | {"return": returns.derive(hints["return"])} if returns else hints

    forward.__kwdefaults__, forward.__annotate__ = method.__kwdefaults__, annotate
    vars(forward)["__signature__"] = original.replace(
        return_annotation=returns.text if returns else original.return_annotation
    )
