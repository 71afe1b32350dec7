"""Reads the small text files that people write: configuration, users and secrets.

Notepad adds a byte order mark, PowerShell's `>` writes UTF-16 with one, and both end lines with CRLF.
"""

import errno
from pathlib import Path

BYTES_MAX = 1 << 20

_PADDING = (
    " \t\n\r\v\f\x1c\x1d\x1e\x1f\x85\xa0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008"
    "\u2009\u200a\u200b\u200c\u200d\u200e\u200f\u2028\u2029\u202f\u205f\u2060\u3000\ufeff"
)
"""Secrets are read without these at their ends, so a change here changes secrets."""
_QUOTES = "\u2018\u2019\u201a\u201c\u201d\u201e\xab\xbb"


class NotText(OSError):
    """Content that is too large or in another encoding. `strerror` gives the cause."""

    def __init__(self, cause: str) -> None:
        super().__init__(errno.EINVAL, cause)


def decoded(content: bytes) -> str:
    """The text in UTF-8, or in the encoding that its byte order mark names. Raises `NotText`."""
    import webencodings  # the client does not load it

    try:
        text: str = webencodings.decode(content, "utf-8", errors="strict")[0]
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise NotText(f"is not {error.encoding.upper()} text in line {line}; save it as UTF-8") from None
    if "\0" in text:
        raise NotText("has NUL characters, like UTF-32 or UTF-16 without its mark; save it as UTF-8")
    return text


def read_text_file(path: Path, bytes_max: int = BYTES_MAX) -> str:
    """The text of a file or a pipe, with `\\n` as its line break. Raises `OSError`, `NotText`."""
    with path.open("rb") as file:
        content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise NotText(f"is too large; allowed: {bytes_max} bytes")
    return decoded(content).replace("\r\n", "\n").replace("\r", "\n")


def trimmed(text: str) -> str:
    """The text without white space, byte order marks and zero-width characters at its ends."""
    return text.strip(_PADDING)


def has_typographic_quotes(text: str) -> bool:
    """Whether a word processor's quotes surround the text."""
    return len(text) > 1 and text[0] in _QUOTES and text[-1] in f"{_QUOTES}\"'"


def is_quoted(text: str) -> bool:
    """Whether quotes of any kind surround the text. `docker --env-file` keeps them in a value."""
    return has_typographic_quotes(text) or (len(text) > 1 and text[0] == text[-1] and text[0] in "\"'")
