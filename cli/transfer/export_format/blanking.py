"""Removes erased data from the lines of an export (rule 144).

Every line keeps its length, and is padded with spaces, because an import records its progress as an offset.
"""

import io
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
import zstandard
from msgspec import Raw

from allsource.cli.transfer.export_format.lines import TimerLine, deletion_in_line, event_key_in
from allsource.cli.transfer.export_format.sections import COMPRESSED, sink_for, sync
from allsource.storage.files.durable import FILE_MODE, fsync_directory
from allsource.storage.model.deletion.deletions import DeletionState, Ranges, merged
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream, prefix_in, prefixes_for

_DELETION, _TIMER, _SECTION_END = b'{"deletion":', b'{"timer":', b'{"cursor"'
_CONTENT = frozenset(
    ("labels", "data", "encoding", "metadata", "metadata_encoding", "data_layout", "metadata_layout")
)
_NOTHING = (b"{}", b"0")
_decode_fields = msgspec.json.Decoder(dict[str, Raw]).decode
_decode_timer = msgspec.json.Decoder(TimerLine).decode

Erased = Mapping[str, DeletionState]
"""By stream, a state that `blanks` exactly the erased versions."""


def erased_in(deletions: Iterable[tuple[str, int, Ranges]]) -> Erased:
    """Combine deletions, each a stream with its first version and erased ranges. The deleted snapshots of a
    stream with an erasure count as erased, because the store removes them by a truncation (rule 107)."""
    ranges: dict[str, list[tuple[int, int]]] = {}
    first_versions: dict[str, int] = {}
    for stream, first_version, erased in deletions:
        if erased:
            ranges.setdefault(stream, []).extend(erased)
        if first_version > 1 and is_snapshot_stream(stream):
            first_versions[stream] = max(first_version, first_versions.get(stream, 1))
    if ranges and first_versions:
        prefixes = {None, *(prefix for stream in ranges for prefix in prefixes_for(stream))}
        for stream, first_version in first_versions.items():
            if prefix_in(stream) in prefixes:  # None: the name does not tell its stream
                ranges.setdefault(stream, []).append((1, first_version - 1))
    return {stream: DeletionState(erased=merged(each)) for stream, each in ranges.items()}


def draft_of(path: Path) -> Path:
    """The file into which an export is rewritten. While it exists, the export may hold erased data."""
    path = path.resolve()
    return path.with_name(f".{path.name}.erasing")


def require_blanking(path: Path) -> None:
    """Durably note that the export needs `blank`, before it gets the line that says why."""
    draft = draft_of(path)
    draft.touch(FILE_MODE)
    fsync_directory(draft.parent)


def blank(path: Path, snapshots: Erased, check_space: Callable[[int], None]) -> int:
    """Rewrite a complete export without the events that its lines erase, these snapshots, and the data of
    the timers that have ended. Returns the number of changed lines."""
    draft, deletions = draft_of(path), list[tuple[str, int, Ranges]]()
    pending, listed = set[bytes](), set[bytes]()
    for line in lines_in(path):
        if line.startswith(_DELETION):
            deletion = deletion_in_line(line)
            deletions.append((deletion.stream, deletion.first_version, deletion.erased))
        elif line.startswith(_TIMER):
            listed.add(line)
        elif line.startswith(_SECTION_END):
            pending, listed = listed, set()
    erased, changed = {**erased_in(deletions), **snapshots}, 0

    def blanked(line: bytes) -> bytes:
        if line.startswith(_TIMER):
            return line if line in pending else blank_timer(line)
        return blank_event(line, erased)

    if all(blanked(line) == line for line in lines_in(path)):
        draft.unlink()
        return 0
    try:
        with draft.open("wb") as file:
            check_space(path.stat().st_size)
            sink = sink_for(path, file)
            for line in lines_in(path):
                new = blanked(line)
                changed += new != line
                (sink.copy_section_end if line.startswith(_SECTION_END) else sink.write)(new)
            sync(file)
    except BaseException:
        os.truncate(draft, 0)  # only its name must stay, and not a hidden copy of the events
        raise
    _copy_access(path, draft)
    draft.replace(path.resolve())
    fsync_directory(draft.parent)
    return changed


def _copy_access(source: Path, target: Path) -> None:
    shutil.copymode(source, target)
    old, new = source.stat(), target.stat()
    if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
        try:
            os.chown(target, old.st_uid, old.st_gid)
        except PermissionError:  # another group must not get the old one's access
            target.chmod(FILE_MODE)


def lines_in(path: Path) -> Iterator[bytes]:
    """The complete lines of an export."""
    with path.open("rb") as file:
        text: BinaryIO = file
        if path.suffix == COMPRESSED:
            reader: Any = zstandard.ZstdDecompressor().stream_reader(file, read_across_frames=True)
            text = io.BufferedReader(reader)
        yield from (line for line in text if line.endswith(b"\n"))


def blank_event(line: bytes, erased: Erased) -> bytes:
    """The line without its content, if it is an erased event. One that is too short for the keys of an
    erased event gets an empty value instead."""
    key = event_key_in(line)
    if key is None or key[0] not in erased or not erased[key[0]].blanks(key[1], key[1]):
        return line
    fields = _decode_fields(line)
    if "erased" in fields or _is_blank(fields):
        return line
    kept = {name: value for name, value in fields.items() if name not in _CONTENT}
    as_erased = {**kept, "erased": True, "data": "", "encoding": "json+base64"}
    return _fitted(line, [as_erased, *({**kept, "data": Raw(data)} for data in _NOTHING)])


def is_labelled_below(line: bytes, first_versions: Mapping[str, int]) -> bool:
    """Whether the line is an event with labels, below the first version of its stream."""
    key = event_key_in(line)
    return key is not None and key[1] < first_versions.get(key[0], 0) and "labels" in _decode_fields(line)


def timer_stream(line: bytes) -> str:
    """The stream of a timer that has content; empty for any other line."""
    return _decode_timer(line).timer.stream if line.startswith(_TIMER) and blank_timer(line) != line else ""


def blank_timer(line: bytes) -> bytes:
    """A timer's line without its content. An import identifies it by its name, time and id."""
    timer = _decode_timer(line).timer
    fields = _decode_fields(timer.event)
    if _is_blank(fields) and not timer.labels:
        return line
    kept = {name: value for name, value in fields.items() if name not in _CONTENT}
    events = (Raw(msgspec.json.encode({**kept, "data": Raw(data)})) for data in _NOTHING)
    return _fitted(line, [TimerLine(msgspec.structs.replace(timer, event=e, labels=())) for e in events])


def _is_blank(fields: Mapping[str, Raw]) -> bool:
    return _CONTENT & fields.keys() == {"data"} and bytes(fields["data"]) in _NOTHING


def _fitted(line: bytes, candidates: Iterable[object]) -> bytes:
    """The first candidate that fits, with the line's length. The last one is never longer."""
    text = next(text for text in map(msgspec.json.encode, candidates) if len(text) < len(line))
    return text[:-1].ljust(len(line) - 2) + b"}\n"  # an import does not count spaces after the brace
