"""Runs the application's hooks for the end of a transaction, which comes after the calls of its events."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any

from allsource.client.consuming.log import LOG
from allsource.client.consuming.results import check_has_run
from allsource.common.appending.causes import resume_call


def run_hook(context: Context, hook: Callable[[], object]) -> None:
    """Run a hook as part of the handler's call in which `context` was copied. Its error is only logged,
    because the transaction has ended, and the hooks of other events follow."""
    try:
        context.run(resume_call, lambda: check_has_run(hook(), "the hook"))
    except Exception:
        LOG.get().exception("a hook has failed after a read model's transaction, and is not repeated")


@contextmanager
def without_hooks(target: Any, *events: str) -> Iterator[None]:
    """Skip the listeners of these events, in this session or connection of SQLAlchemy only."""
    dispatch = target.dispatch
    skipped = {name: listeners for name in events if (listeners := getattr(dispatch, name))}
    for name in skipped:
        setattr(dispatch, name, lambda *_: None)
    try:
        yield
    finally:
        for name, listeners in skipped.items():
            setattr(dispatch, name, listeners)
