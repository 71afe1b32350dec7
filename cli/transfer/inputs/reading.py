"""The options of `import` that say how its input is read."""

import re
from bisect import insort
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from io import BufferedReader
from itertools import filterfalse
from typing import NamedTuple

import click

from allsource.cli.event_text.records import Splitter, Under
from allsource.cli.event_text.schema_versions import given_version
from allsource.cli.transfer.inputs.beside import FieldsBeside
from allsource.cli.transfer.inputs.csv_rows import Columns, as_json
from allsource.cli.transfer.inputs.events import EventReader
from allsource.cli.transfer.inputs.foreign import FieldNames
from allsource.cli.transfer.inputs.source import text_of
from allsource.storage.model.partition import check_stream_id

_NUMBER = re.compile(r"[-+]?[0-9.]+")


class FieldOptions(NamedTuple):
    """The options of `import` that name fields, or give their values."""

    stream: str | None
    stream_name: str | None
    type_: str | None
    time: str | None
    date: str | None
    time_format: str | None
    schema_version: tuple[str, ...]

    def check(self) -> None:
        if self.time_format is not None and self.time is None:
            raise click.UsageError("--time-format needs --time, which names the field")
        if self.date is not None and self.time in (None, self.date):
            raise click.UsageError("--date needs another field as --time. For a date alone, use --time")
        if len(self.schema_version) > (self.version is not None) + (self.version_field is not None):
            raise click.UsageError("give --schema-version at most one number and one field")
        if self.stream_name is not None:
            if self.stream is not None:
                raise click.UsageError("give --stream or --stream-name, not both")
            check_stream_id(self.stream_name)

    @property
    def version(self) -> int | None:
        """The value of `--schema-version` that is a number."""
        text = next(filter(_NUMBER.fullmatch, self.schema_version), None)
        return None if text is None else given_version({"schema_version": text.encode()})

    @property
    def version_field(self) -> str | None:
        """The value of `--schema-version` that is not a number."""
        return next(filterfalse(_NUMBER.fullmatch, self.schema_version), None)

    def names(self, has_times: bool) -> FieldNames | None:
        """The mapping from the input's fields to those of an event; None if no option names a field or a
        stream. `has_times` is `--keep-times`."""
        given = {"stream": self.stream, "type": self.type_, "date": self.date, "timestamp": self.time}
        paths = {key: path for key, path in given.items() if path is not None}
        if not paths and self.stream_name is None:
            return None
        if self.version_field is not None:
            paths["schema_version"] = self.version_field
        return FieldNames(paths, self.time_format, self.stream_name, has_times=has_times)


@dataclass(frozen=True)
class Reading:
    """How the input's text becomes events."""

    encoding: str | None = None
    under: str | None = None
    """The value of `--events`: the key that has the array of events."""
    names: FieldNames | None = None
    schema_version: int | None = None
    version_field: str | None = None
    id_field: str | None = None
    input_name: bytes = b""
    """The `given_name` of `--input-name`."""
    first_header_line: int | None = None
    """The value of `--header-line`."""
    header_lines: list[int] = field(default_factory=list)
    """The lines that repeat a CSV header, and so begin another file. `texts` adds them while it reads."""

    @property
    def has_version(self) -> bool:
        return self.schema_version is not None or self.version_field is not None

    def texts(self, file: BufferedReader, bytes_max: int, warn: Callable[[str], object]) -> Iterator[bytes]:
        """The input as JSON, for `splitter`."""
        blocks = text_of(file, self.encoding)
        if self.under is not None:
            return blocks
        paths = self.names.paths if self.names else {"stream": "stream", "type": "type"}
        wanted, naming = [*paths.values()], [paths[key] for key in ("stream", "type") if key in paths]
        # "Unnamed: 0" stands for a first CSV column without a name. If it holds row numbers, `as_json`
        # drops it unless it is in `wanted`.
        if self.id_field and self.id_field.startswith("Unnamed: "):
            wanted.append(self.id_field)
        columns = Columns(wanted, naming, self.first_header_line)
        return as_json(blocks, columns, bytes_max, warn, partial(insort, self.header_lines))

    def splitter(self, bytes_max: int, warn: Callable[[str], object] = lambda _: None) -> Splitter:
        if self.under is None:
            return Splitter(bytes_max, None, warn)
        # The field of `--id` is not among these, because the events of an array would share one id.
        paths = self.names.given_paths if self.names else ("stream", "type")
        beside = FieldsBeside([*paths, *filter(None, [self.version_field])], has_options=bool(self.names))
        return Splitter(bytes_max, Under(self.under, beside), warn)

    def reader(self, warn: Callable[[str], object] = lambda _: None, **flags: bool) -> EventReader:
        return EventReader(
            warn,
            names=self.names,
            under=self.under,
            schema_version=self.schema_version,
            version_field=self.version_field,
            id_field=self.id_field,
            input_name=self.input_name,
            **flags,
        )
