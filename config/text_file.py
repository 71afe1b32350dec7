"""Reads the small text files that people write: configuration, users, secrets and certificates.

Editors and shells save the same text in several ways. Notepad adds a byte order mark, PowerShell's `>`
writes UTF-16, and both end lines with CRLF. Text copied from a web page or a word processor has characters
that look like spaces and quotes and are not.
"""

from __future__ import annotations

import codecs
import errno
import re
import unicodedata
from pathlib import Path

from allsource.config.pipes import keep, kept

BYTES_MAX = 1 << 20

_MARKS = (
    (codecs.BOM_UTF32_LE, "UTF-32"),  # begins with the mark of UTF-16
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)
_ZERO_WIDTH = "\u200b\u200c\u200d\u200e\u200f\u2060\ufeff"
_SPACES = "\xa0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a\u202f\u205f\u3000"
_INVISIBLE = f" \t\n\r\v\f\x1c\x1d\x1e\x1f\x85\u2028\u2029{_SPACES}{_ZERO_WIDTH}"
_QUOTES = "\u2018\u2019\u201a\u201c\u201d\u201e\xab\xbb"
_DASHES = "\u2010\u2011\u2013\u2014\u2212"
_LOOKALIKE = re.compile(f"[{_SPACES}{_ZERO_WIDTH}{_QUOTES}{_DASHES}\uff1a]")


class NotText(OSError):
    """A file that is too large or in an unknown encoding. `strerror` gives the cause."""

    def __init__(self, path: Path, cause: str) -> None:
        super().__init__(errno.EINVAL, cause, str(path))


def read_bounded(path: Path, bytes_max: int = BYTES_MAX) -> bytes:
    """The content of a file or a pipe, which is opened once. Raises `OSError`, or `NotText` as soon as it
    exceeds `bytes_max` bytes."""
    if (content := kept(path)) is None:
        with path.open("rb") as file:
            content = file.read(bytes_max + 1)
        keep(path, content)
    if len(content) > bytes_max:
        raise NotText(path, f"is too large; allowed: {bytes_max} bytes")
    return content


def decoded(content: bytes, path: Path) -> str:
    """The text of the file `path`, without a byte order mark and with `\\n` as its line break. Raises
    `NotText`."""
    encoding = _encoding_of(content)
    try:
        return with_newlines(content.decode(encoding).lstrip("\ufeff"))
    except UnicodeDecodeError as error:
        line = content[: error.start].decode(encoding, "replace").count("\n") + 1
        cause = f"is not {encoding} text (byte {error.start}) in line {line}; save it as UTF-8"
        raise NotText(path, cause) from None


def read_text_file(path: Path, bytes_max: int = BYTES_MAX) -> str:
    """`read_bounded`, then `decoded`."""
    return decoded(read_bounded(path, bytes_max), path)


def with_newlines(text: str) -> str:
    """The text with `\\n` for each CRLF or CR."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def trimmed(text: str) -> str:
    """The text without white space, byte order marks and zero-width characters at its ends."""
    return text.strip(_INVISIBLE)


def padding_of(text: str) -> str:
    """Name what `trimmed` removes, without showing the text; empty if it removes nothing."""
    if trimmed(text) == text:
        return ""
    if text[0] in _INVISIBLE:
        return f"begins with {_named(text[0])}"
    return f"ends with {_named(text[len(trimmed(text))])}"


def has_typographic_quotes(text: str) -> bool:
    """Whether a word processor's quotes surround the text."""
    return len(text) > 1 and text[0] in _QUOTES and text[-1] in f"{_QUOTES}\"'"


def is_quoted(text: str) -> bool:
    """Whether quotes of any kind surround the text. `docker --env-file` keeps them in a value."""
    return has_typographic_quotes(text) or (len(text) > 1 and text[0] == text[-1] and text[0] in "\"'")


def lookalike_in(text: str) -> str:
    """Name the first character that only looks like ASCII, and its fix; empty if there is none."""
    match = _LOOKALIKE.search(text)
    if match is None:
        return ""
    fixes = {_ZERO_WIDTH: "remove it", _SPACES: "type a plain space", _QUOTES: "type \" or '"}
    fix = next((fix for group, fix in fixes.items() if match[0] in group), "type it in ASCII")
    return f"{_named(match[0])}; {fix}"


def _named(character: str) -> str:
    if character == "\ufeff":
        return "a byte order mark (U+FEFF)"
    if character.isascii():
        return "a line break" if character in "\r\n" else "white space"
    names = {_SPACES: "a non-breaking or special space", _QUOTES: "a typographic quote"}
    name = next((name for group, name in names.items() if character in group), "")
    name = name or f"the {unicodedata.name(character, 'control character').lower()}"
    return f"{name} (U+{ord(character):04X})"


def _encoding_of(content: bytes) -> str:
    for mark, encoding in _MARKS:
        if content.startswith(mark):
            return encoding
    # UTF-16 without a mark: every other byte of ASCII text is zero.
    even, odd = content[0:8:2], content[1:8:2]
    if odd and all(even) and not any(odd):
        return "UTF-16LE"
    if odd and all(odd) and not any(even):
        return "UTF-16BE"
    return "UTF-8"
