"""Derives the methods of a blocking class from those of its asynchronous counterpart.

A derived method has the parameters and the docstring of the original: type checkers and editors get them
through `ParamSpec`, and `help` and `inspect.signature` through its attributes. So the two forms of an API
cannot differ.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from inspect import signature
from typing import Any, Concatenate

from allsource.storage.concurrency.lazy_thread import LazyThread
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
    item = str(signature(method).return_annotation).removeprefix("AsyncGenerator[").removesuffix(", None]")
    return _derived(method, lambda thread, items: thread.each(items, batch), f"Iterator[{item}]")


def wrapping[**P, T, R](
    method: Callable[Concatenate[Any, P], T], wrapper: Callable[[Any, T], R]
) -> Callable[Concatenate[Blocking, P], R]:
    """The form of a method that returns the result in the blocking class `wrapper`."""
    return _derived(method, wrapper, wrapper.__name__)


def parameters_of[**P, R](
    method: Callable[Concatenate[Any, P], object],
) -> Callable[[Callable[..., R]], Callable[Concatenate[Any, P], R]]:
    """Decorates a method that passes `*arguments` and `**options` on to `method`, and adds to its work."""

    def decorate(forward: Callable[..., R]) -> Callable[..., R]:
        _copy_parameters(method, forward, signature(forward).return_annotation)
        return forward

    return decorate


def constructor[T, **P](init: Callable[Concatenate[T, P], None], doc: str) -> classmethod[T, P, T]:
    """A class method `connect` that takes the arguments of `__init__` and returns a new instance."""

    def connect(cls: Any, /, *arguments: Any, **options: Any) -> Any:
        return cls(*arguments, **options)

    owner = init.__qualname__.rpartition(".")[0]
    connect.__doc__, connect.__module__, connect.__qualname__ = doc, init.__module__, f"{owner}.connect"
    vars(connect)["__signature__"] = signature(init).replace(return_annotation=owner)
    return classmethod(connect)


def _derived(
    method: Callable[..., Any], finish: Callable[[LoopThread | LazyThread, Any], Any], returns: str = ""
) -> Callable[..., Any]:
    name = method.__name__

    def forward(self: Blocking, /, *arguments: Any, **options: Any) -> Any:
        # By name, because a subclass of the target may override the method.
        return finish(self._thread, getattr(self._target, name)(*arguments, **options))

    return _named_like(method, forward, returns)


def _named_like(
    method: Callable[..., Any], forward: Callable[..., Any], returns: str = ""
) -> Callable[..., Any]:
    # Not `functools.wraps`: `unittest.mock` follows `__wrapped__`, and would mock a coroutine function.
    for attribute in ("__name__", "__qualname__", "__module__", "__doc__"):
        setattr(forward, attribute, getattr(method, attribute))
    _copy_parameters(method, forward, returns)
    return forward


def _copy_parameters(method: Callable[..., Any], forward: Callable[..., Any], returns: str) -> None:
    original = signature(method)
    forward.__kwdefaults__ = method.__kwdefaults__
    vars(forward)["__signature__"] = original.replace(
        return_annotation=returns or original.return_annotation
    )
