"""Recognizes variables that a shell or a template engine was expected to replace.

The loader expands nothing. Expansion would give another secret, or an empty data directory, to a cluster
that already runs with such text as its value. The loader rejects the text and names both spellings instead:
`{env: NAME}` for the variable, and `{literal: TEXT}` for the text.
"""

import os
import re
from collections.abc import Iterable
from pathlib import Path

_NAME = "[A-Za-z_][A-Za-z0-9_]*"
_BRACED = rf"\$\{{({_NAME})(?:[-:?+=.][^{{}}]{{0,200}})?\}}|\$\(({_NAME})(?: [^()]{{0,200}})?\)"
_TEMPLATE = r"\{\{ ?[.A-Za-z_][^{}]{0,200}\}\}"
_IN_TEXT = re.compile(rf"{_BRACED}|{_TEMPLATE}|\$({_NAME})|%({_NAME})%")
_IN_SECRET = re.compile(
    rf"{_BRACED}|^{_TEMPLATE}$|(?<![^-_./:@=' ])\$([A-Z_][A-Z0-9_]+)(?![^-./:@?&' ])|^%([A-Z_][A-Z0-9_]+)%$"
    r"|^\$env:(\w+)$"
)
"""Narrower, because a generated password may contain a dollar sign."""
_DOUBTFUL = re.compile(rf"^\${_NAME}$|\$[A-Z_]{{4}}")


def variable_in(text: str, *, is_secret: bool = False) -> str | None:
    """The name of the first variable in the text, `NAME` for a template, or None if there is none."""
    match = (_IN_SECRET if is_secret else _IN_TEXT).search(text)
    return None if match is None else next(filter(None, match.groups()), "NAME")


def resembles_variable(secret: str) -> bool:
    """Whether a secret deserves a warning: it may be a variable, or a password with a dollar sign."""
    return bool(_IN_SECRET.search(secret) or _DOUBTFUL.search(secret))


def exists_literally(text: str, folders: Iterable[Path]) -> bool:
    """Whether the path exists as written, from one of these folders, up to its last variable. The rest of
    it may belong to a node on another machine."""
    parts = Path(os.path.expanduser(text)).parts
    last = max((i for i, part in enumerate(parts) if variable_in(part)), default=len(parts))
    return any(os.path.exists(folder.joinpath(*parts[: last + 1])) for folder in folders)
