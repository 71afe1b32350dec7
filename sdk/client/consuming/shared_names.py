"""Refuses different handlers that run under one group name in this process.

Members of a group divide its events, so each such handler misses some. Several members with one handler are
normal, and a factory makes a new function for each. Handlers are therefore compared by their code.
"""

import inspect
from collections.abc import Hashable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import CodeType
from typing import Any, NamedTuple

from allsource.storage.model.errors import InvalidRequest


class _Member(NamedTuple):
    store: Hashable
    group: str
    code: frozenset[object]
    handler_name: str


_running: dict[object, _Member] = {}
"""Each blocking client has a thread of its own, so readers take a copy."""


@contextmanager
def checking_group_name(store: Hashable, group: str, handler: object) -> Iterator[None]:
    """Count the handler as running in the block. Raises `InvalidRequest` if the group has another one."""
    token, code = object(), set[object]()
    _collect_code(handler, code)
    own = _running[token] = _Member(store, group, frozenset(code), _name_of(handler))
    try:
        for other in _running.copy().values():
            if (other.store, other.group) == (store, group) and other.code != own.code:
                raise InvalidRequest(
                    f"group {group!r} has two different handlers in this process, {other.handler_name} and"
                    f" {own.handler_name}. They would divide its events, so each would miss some. Give each"
                    " handler a group name of its own",
                    reason="handler_conflict",
                )
        yield
    finally:
        del _running[token]


def _collect_code(handler: Any, found: set[object]) -> None:
    """Add the code and the classes that make up a handler. It includes the functions in a closure, because
    all results of a decorator without `wraps` have the same code."""
    handler = inspect.unwrap(handler)
    if isinstance(handler, partial):
        _collect_code(handler.func, found)
    elif inspect.ismethod(handler):
        owner = handler.__self__
        found.add(owner if isinstance(owner, type) else type(owner))
        _collect_code(handler.__func__, found)
    elif not inspect.isfunction(handler):
        found.add(type(handler))
    elif (code := _without_lines(handler.__code__)) not in found:
        found.add(code)
        for cell in handler.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                if inspect.isfunction(held := cell.cell_contents) or inspect.ismethod(held):
                    _collect_code(held, found)


def _without_lines(code: CodeType) -> object:
    """A program may write the same lambda for each member."""
    return code.co_filename, code.replace(co_firstlineno=1, co_linetable=b"")


def _name_of(handler: Any) -> str:
    handler = inspect.unwrap(handler)
    if isinstance(handler, partial):
        return _name_of(handler.func)
    named = handler if hasattr(handler, "__qualname__") else type(handler)
    return f"{getattr(named, '__module__', '')}.{named.__qualname__}"
