"""The names of the marks in which an import records a version of one stream for later imports.

All users share these marks. A name has only a digest of its stream, so a request that relies on a grant on
the stream also names it.
"""

from hashlib import blake2b
from typing import Literal, get_args

MarkKind = Literal["kept", "spared", "erased"]


def mark_prefix(kind: MarkKind) -> str:
    """The beginning of the names of these marks."""
    return f"import:{kind}/"


def stream_digest(stream: str) -> str:
    """What stands for the stream in a mark's name."""
    return blake2b(stream.encode(), digest_size=12).hexdigest()


STREAM_MARKS = tuple(map(mark_prefix, get_args(MarkKind)))


def is_mark_of(name: str, stream: str) -> bool:
    """Whether this is one of the stream's marks."""
    return name.startswith(STREAM_MARKS) and name.split("/")[1] == stream_digest(stream)
