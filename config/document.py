"""Parses YAML into mappings, lists and strings that keep their line numbers.

PyYAML's loaders discard line numbers, silently keep the last of two equal keys, and turn `no` into False
and `010` into 8. This module reads the composed nodes instead and lets the schema interpret each string, so
a node may be named `no`. Anchors and merge keys (`<<`) work.
"""

import re
import unicodedata
from dataclasses import dataclass, field
from itertools import filterfalse, islice
from pathlib import Path
from typing import NamedTuple

import yaml

from allsource.config.text_file import BYTES_MAX, NotText, read_text_file
from allsource.config.yaml_loader import ConfigLoader, Loader

_TAGS = "tag:yaml.org,2002:"
_PLAIN_TAGS = frozenset(
    _TAGS + name
    for name in ("map", "seq", "str", "null", "bool", "int", "float", "timestamp", "value", "merge")
)
"""The tags that YAML assigns implicitly. Any other tag is an instruction to the loader, and is rejected."""
_MERGED_MAX = 100_000
"""Keys that merge keys may copy in one file."""
_SHOWN_MAX = 200
"""Characters of a value in an error message."""
_COMMENT = re.compile(r"(?:^|[ \t])#.*", re.MULTILINE)

FAULTS_MAX = 100
"""A reader may stop looking for errors when it has found this many."""


class Fault(NamedTuple):
    """One error in a configuration."""

    line: int
    """The line in the file, from 1; 0 for a value from the environment or an override."""
    key: str
    """Path to the value, as `limits.event_bytes_max` or `nodes[0].port`; empty for the whole file."""
    message: str
    """What was found and what is allowed."""

    def __str__(self) -> str:
        where = f"line {self.line}: " if self.line else ""
        return f"{where}{self.key}: {self.message}" if self.key else f"{where}{self.message}"


class ConfigFault(Exception):
    """An invalid configuration. `faults` lists all its errors in line order."""

    def __init__(self, path: Path, faults: list[Fault]) -> None:
        self.path = path
        self.faults = sorted(faults)
        super().__init__(path, self.faults)

    def __str__(self) -> str:
        if len(self.faults) == 1:
            return f"{self.path}: {self.faults[0]}"
        lines = (f"\n  {fault}" for fault in self.faults[:FAULTS_MAX])
        count = len(self.faults) if len(self.faults) < FAULTS_MAX else f"the first {FAULTS_MAX}"
        return f"{self.path}: {count} errors{''.join(lines)}"


@dataclass(frozen=True)
class Text:
    """A scalar as written. `text` is None for an empty value and for `null`."""

    line: int
    text: str | None
    is_quoted: bool = False

    def __str__(self) -> str:
        if self.text is None:
            return "nothing"
        return repr(self.text[:_SHOWN_MAX]) + ("..." if len(self.text) > _SHOWN_MAX else "")


@dataclass(frozen=True)
class Items:
    """A list."""

    line: int
    items: list[Item] = field(default_factory=list)

    def __str__(self) -> str:
        return "a list"


@dataclass(frozen=True)
class Keys:
    """A mapping. `lines` holds the line number of each key."""

    line: int
    values: dict[str, Item] = field(default_factory=dict)
    lines: dict[str, int] = field(default_factory=dict)

    def __str__(self) -> str:
        return "a mapping"


Item = Text | Items | Keys


def read_document(path: Path, faults: list[Fault]) -> Keys | None:
    """Read the file's top-level mapping. On failure, add to `faults` and return None."""
    text = read_text(path, faults)
    return None if text is None else read_mapping(text, faults)


def read_mapping(text: str, faults: list[Fault]) -> Keys | None:
    """Parse YAML text that holds a mapping. On failure, add to `faults` and return None."""
    top = read_item(text, faults, loader=ConfigLoader)
    if top is None or isinstance(top, Keys):
        return top
    faults.append(Fault(top.line, "", f"found {top}; allowed: a mapping of keys to values"))
    return None


def read_text(path: Path, faults: list[Fault], bytes_max: int = BYTES_MAX) -> str | None:
    """Read the file, of at most `bytes_max` bytes. On failure, add to `faults` and return None."""
    try:
        text = read_text_file(path, bytes_max)
        if text or not path.is_fifo():
            return text
        faults.append(Fault(0, "", "is an empty pipe; a command that reads it twice needs a regular file"))
    except NotText as error:
        faults.append(Fault(0, "", str(error.strerror)))
    except OSError as error:
        faults.append(Fault(0, "", f"cannot be read: {error.strerror or error}"))
    return None


def read_item(text: str, faults: list[Fault], name: str = "", loader: type[Loader] = Loader) -> Item | None:
    """Parse YAML text; empty text gives a `Text` of None. On failure, add to `faults` and return None.

    `name` is the key of the root in error messages.
    """
    try:
        documents = (document for document in yaml.compose_all(text, Loader=loader) if document.value != "")
        node, second = next(documents, None), next(documents, None)
        if second is not None:
            problem = "expected a single document, but `---` begins another"
            line = text.count("\n", 0, text.rfind("\n---", 0, second.start_mark.index) + 1) + 1
            faults.append(Fault(line, "", f"not valid YAML: {problem}"))
            return None
        return Text(1, None) if node is None else _Conversion(faults).item(node, name)
    except RecursionError:
        faults.append(Fault(0, "", "is nested too deeply"))
    except (yaml.YAMLError, ValueError, OverflowError) as error:  # such as the escape "\UFFFFFFFF"
        fault = _syntax_fault(error)
        if "${" in "".join(text.split("\n")[fault.line - 1 : fault.line]):
            hint = "; ${NAME} is not expanded: write {env: NAME} as the whole value"
            fault = fault._replace(message=fault.message + hint)
        faults.append(fault)
    return None


def invisible_characters(text: str) -> list[Fault]:
    """The first lines with a character that an editor does not show, such as a no-break space. Add them to
    the errors of a file, because YAML often fails at another line."""
    lines = enumerate(_COMMENT.sub("", text).replace("\t", " ").split("\n"), 1)
    found = ((at, next(filterfalse(str.isprintable, line))) for at, line in lines if not line.isprintable())
    return [
        Fault(at, "", f"has the invisible character U+{ord(one):04X} {unicodedata.name(one, '')}".strip())
        for at, one in islice(found, 10)
    ]


def expanded_size(item: Item, known: dict[int, int] | None = None) -> int:
    """About how many bytes the item would take if each alias were a copy."""
    known = {} if known is None else known
    if isinstance(item, Text):
        return 16 + len(item.text or "")
    if id(item) not in known:
        size = 16 + (sum(map(len, item.values)) if isinstance(item, Keys) else 0)
        for part in item.values.values() if isinstance(item, Keys) else item.items:
            size += expanded_size(part, known)
        known[id(item)] = min(size, 1 << 62)
    return known[id(item)]


_NAMED = re.compile(r"(alias|anchor|tag handle) '[^']*'")
"""A name in PyYAML's message. It may be an unquoted secret."""


def _syntax_fault(error: Exception) -> Fault:
    if isinstance(error, yaml.MarkedYAMLError):
        mark = error.problem_mark or error.context_mark
        parts = [part for part in (error.context, error.problem) if part]
        problem = _NAMED.sub(r"\1 (quote a value that begins with *, & or !)", ", ".join(parts))
        return Fault(mark.line + 1 if mark else 0, "", f"not valid YAML: {problem}")
    return Fault(0, "", f"not valid YAML: {str(error).splitlines()[0]}")


class _Conversion:
    """Converts PyYAML's nodes to `Item`s.

    Each node is converted once, however many aliases refer to it, so a small file cannot expand into a
    large value. A list or mapping that contains itself is an error.
    """

    def __init__(self, faults: list[Fault]) -> None:
        self._faults = faults
        self._done: dict[int, Item | None] = {}
        self._merged = 0

    def item(self, node: yaml.Node, key: str) -> Item:
        line = node.start_mark.line + 1
        if id(node) not in self._done:
            self._done[id(node)] = None
            self._done[id(node)] = self._convert(node, line, key)
        converted = self._done[id(node)]
        if converted is None:
            self._faults.append(
                Fault(line, key, "found an alias that refers to the value that contains it")
            )
            return Text(line, None)
        return converted

    def _convert(self, node: yaml.Node, line: int, key: str) -> Item:
        if node.tag not in _PLAIN_TAGS:
            self._faults.append(Fault(line, key, "found a YAML tag; quote a value that begins with !"))
        if isinstance(node, yaml.MappingNode):
            return self._keys(node, line, key)
        if isinstance(node, yaml.SequenceNode):
            return Items(line, [self.item(item, f"{key}[{i}]") for i, item in enumerate(node.value)])
        is_null = node.tag == _TAGS + "null"
        return Text(line, None if is_null else node.value, bool(getattr(node, "style", None)))

    def _keys(self, node: yaml.MappingNode, line: int, prefix: str) -> Keys:
        mapping = Keys(line)
        merged: list[Item] = []
        for key_node, value_node in node.value:
            line = key_node.start_mark.line + 1
            if not isinstance(key_node, yaml.ScalarNode):
                self._faults.append(
                    Fault(line, prefix, "found a list or mapping as a key; allowed: a string")
                )
                continue
            name = key_node.value
            if key_node.tag == _TAGS + "merge":
                source = self.item(value_node, prefix)
                merged += source.items if isinstance(source, Items) else [source]
                self._count_merged(len(merged))
                continue
            key = f"{prefix}.{name}" if prefix else name
            if name in mapping.values:
                message = f"given twice; it is on line {mapping.lines[name]} already"
                self._faults.append(Fault(line, key, message))
                continue
            mapping.values[name] = self.item(value_node, key)
            mapping.lines[name] = line
        for source in merged:
            self._merge(source, mapping, prefix)
        return mapping

    def _merge(self, source: Item, into: Keys, key: str) -> None:
        """Copy the keys that `into` lacks."""
        if not isinstance(source, Keys):
            self._faults.append(Fault(into.line, key, "`<<` needs a mapping, or a list of mappings"))
            return
        self._count_merged(len(source.values))
        for name, value in source.values.items():
            into.values.setdefault(name, value)
            into.lines.setdefault(name, source.lines[name])

    def _count_merged(self, count: int) -> None:
        self._merged += count
        if self._merged > _MERGED_MAX:
            raise ValueError(f"merge keys (`<<`) copy more than {_MERGED_MAX} values")
