"""Escapes untrusted text so that it is safe on a terminal, and formats counts such as `2 events`.

A name, event data or a peer's message can contain an escape sequence that clears the screen or injects
input, a bidi override that reverses a line (CVE-2021-42574), a zero-width character that makes two names
look alike, or a lone surrogate that cannot be encoded. Every non-printable character (C0, C1, DEL, format
characters, surrogates, line separators, spaces other than U+0020) is escaped as in JSON, so printed JSON
keeps its meaning.
"""

import re
from collections.abc import Sequence

_SHORT = {"\n": "\\n", "\r": "\\r", "\t": "\\t"}
_CONTROL_PARTITION = "the control partition (cluster map and audit log)"
"""Its number is the count of the other partitions, which are the only ones that users know."""


def printable(text: str) -> str:
    """`text` on one line, with everything escaped that is not printable."""
    if text.isprintable():
        return text
    return "".join([c if c.isprintable() else _SHORT.get(c) or _escaped(ord(c)) for c in text])


def printable_lines(text: str) -> str:
    """Like `printable`, but keeps newlines."""
    return "\n".join(map(printable, text.split("\n")))


def pluralize(count: int, singular: str, plural: str = "") -> str:
    """A count with its noun: `1 event`, `1,200 events`. Pass `plural` unless it only adds an `s`."""
    return f"{count:,} {singular if count == 1 else plural or singular + 's'}"


def ranges(numbers: Sequence[int]) -> str:
    """Format numbers as sorted ranges: `0-3, 7, 9-10`; `-` for none."""
    parts: list[str] = []
    start = previous = None
    for number in [*sorted(numbers), None]:
        if previous is not None and number == previous + 1:
            previous = number
            continue
        if start is not None:
            parts.append(str(start) if start == previous else f"{start}-{previous}")
        start = previous = number
    return ", ".join(parts) or "-"


def describe_partitions(numbers: Sequence[int], control: int | None = None) -> str:
    """`3 partitions (0-1, 7)`. Pass the number of the `control` partition if it can be among them."""
    if control in numbers:
        others = [number for number in numbers if number != control]
        return f"{describe_partitions(others)} and {_CONTROL_PARTITION}" if others else _CONTROL_PARTITION
    return f"{pluralize(len(numbers), 'partition')} ({ranges(numbers)})"


def name_control_partition(text: str, control: int) -> str:
    """`text` with a name for partition number `control`. Storage and consensus treat all partitions alike,
    so their messages pass through here on the way to a user."""
    return re.sub(rf"\bpartition {control}\b(?! is out of range)", _CONTROL_PARTITION, text)


def _escaped(code: int) -> str:
    if code < 0x10000:
        return f"\\u{code:04x}"
    code -= 0x10000  # as a surrogate pair (RFC 8259 §7)
    return f"\\u{0xD800 + (code >> 10):04x}\\u{0xDC00 + (code & 0x3FF):04x}"
