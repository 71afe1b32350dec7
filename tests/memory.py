"""Bounds on Python's memory allocation, which do not depend on the machine's load."""

import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def at_most(limit_bytes: int) -> Iterator[None]:
    """Assert that the block allocates no more than the given amount."""
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < limit_bytes, f"{peak} bytes"
