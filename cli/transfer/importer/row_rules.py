"""Decides whether the rows of one stream are stored, deleted or new (rule 140). Pure.

A row is identified by its id. If the stream has that id, the row is *present*, and otherwise *missing*. A
missing row is new, unless one of these leaves a doubt, which only the user can settle:

- The stream has an imported event that may be the row under another id.
- The stream has an erased event, whose data cannot be compared with the row.
- The stream has *lost* events, that is deleted ones, and one of them may be the row.

Suppose that a stream has lost two events, and the input is A, B, C. If the store knows the ids of A and B,
they *explain* both lost events, and C is new. If it knows only that of A, then B and C are in doubt.
"""

import shlex
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from allsource.cli.event_text.records import Place
from allsource.cli.transfer.destination import StreamMismatch, at_line
from allsource.cli.transfer.importer.options import Options
from allsource.cli.transfer.inputs.events import IdSource, is_derived
from allsource.cli.transfer.inputs.id_field import field_id, is_from_field, plain
from allsource.cli.transfer.inputs.input_names import is_from_input
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.storage.model.errors import Rejected
from allsource.storage.model.printable import pluralize

_EDITED = (
    "stream {stream!r} has an event with this row's id, but with other content. A stored event cannot"
    " change. Pass --skip-edited to keep the stored events, or give the row a new id to store it too"
)
_WITHOUT_ID = (
    "this row has no id, and stream {stream!r} has events that may come from another input. The row may be"
    " one of them: inputs can overlap, and an edit or another option changes a row's derived id. Repeat the"
    " options of any earlier import, or remove the rows that were imported before and pass --new-events"
)
_JOINED = (
    "this row has no id and follows a repeated header, above which stream {stream!r} has rows too. Pass"
    " --id if a field identifies the rows, or remove any that two files share and pass --new-events"
)
_OTHER_ID = (
    "stream {stream!r} has events that may have been imported with another --id or --type, or without an"
    " id, or with 007 or 7.0 for the id 7. This row may be one of them. Repeat the options and ids of any"
    " earlier import, or remove the rows that were imported before and pass --new-events"
)
_ERASED = (
    "stream {stream!r} has erased events, and this row may be one of them with another type or id. Remove"
    " the row if so, and otherwise pass --new-events"
)
_NO_CONTINUATION = (
    "this row has no id, and stream {stream!r} has an equal event from another input, so --again may store"
    " it twice. Remove the rows that were imported before, and pass --input-name with a name that no other"
    " input has had"
)
_NAME_REUSED = (
    "an earlier input with this --input-name had other rows for stream {stream!r}. Under one name, an input"
    " can only grow at its end. Import only the new or corrected rows, under a name that no input has had"
)
FOREVER = "stream {stream!r} was deleted forever, and takes no events. Pass --skip-deleted to skip its rows"
_IN_DOUBT = (
    "stream {stream!r} has deleted events, and no id shows whether they include {count} of the input from"
    " here on. Pass --assume-new {name} to store each row with an unknown id, which is right if all imports"
    " have kept ids from the same --id. --assume-deleted {name} skips as many rows as the stream has lost,"
    " even new ones. A name that ends in * is a prefix"
)
_WITH_ERASED = ". Some of the deleted events were erased, and --assume-new can bring their data back"
_MAY_BE_ERASED = (
    "stream {stream!r} has lost erased events, and no id shows which rows of the input they are. Remove the"
    " rows that were imported before, and pass --assume-new {name}"
)
_UNKNOWN_FIELD = (
    "stream {stream!r} has deleted events, and no stored id shows that earlier imports have used this --id."
    " Pass --assume-new {name} if they have, or if none of its rows was imported before"
)
VALUE_END = b"\xff"
"""Ends each value of `--id`. No UTF-8 text has this byte."""
_WIDTH_MAX = 20
"""An erased row is recognized if its id was padded with zeros to at most this many digits."""
_GENERATION_MAX = 1 << 32
"""The id of an undeleted copy ends in a version, which is below this. Other ids end in a hash."""


class Row(NamedTuple):
    """What the rules need of an event of the input. A hash or a time is 0 if the event has none."""

    id: bytes
    source: int
    """An `IdSource`."""
    content: int
    """The `content_digest`. A derived id needs none, because it covers the content."""
    whole_row: int
    """The hash of the data if that is the whole row, or else of the type and data if it has no id."""
    other_id: int
    """The hash of `EventReader.other_id`."""
    value_at: int
    """Where the value of `--id` begins in the values of the batch."""
    time_us: int
    line: int
    item: int
    type_at: int
    """The index of its type in the input's types."""

    @property
    def place(self) -> Place:
        return Place(self.line, self.item)

    @property
    def hashes(self) -> tuple[int, ...]:
        """What relates the row to an event that has one of them too."""
        return hash(self.id), self.whole_row, self.other_id


class Held(NamedTuple):
    """What the rules need of an event that the stream has."""

    type: str
    hashes: tuple[int, ...]
    """Of its id, its data, its type and data, and another id that its row would get now."""
    is_erased: bool
    may_be_imported: bool
    """Whether an import of such rows may have computed its id. Timers and commands also compute ids."""
    has_id_field: bool
    """Whether its data has the field of `--id`, so that `hashes` show which row it is."""
    contents: tuple[int, ...]
    """The digests of the rows that equal this event. Empty if it is erased, or was not compared."""


@dataclass(slots=True)
class Loss:
    """A stream's lost events, and what the input so far has shown about them."""

    unexplained: int
    """How many of them no row explains."""
    until_us: int
    """The time of the stream's last deletion."""
    erased_sources: set[IdSource]
    """Where the erased ones had their ids from. `DERIVED` also stands for an unknown id or field."""
    erased: dict[bytes, str] = field(default_factory=dict)
    """By id, the types of the erased ones that are none of the rows so far."""
    is_passed: bool = False
    """Whether the input is past its lost events. Only the order of derived ids and of exports shows it."""
    rest_of_part: int = 0
    """How many of an export's next events belong to a deleted part, of which only the first id is known."""


@dataclass(slots=True)
class Beginning:
    """The rows with derived ids that a stream has or had. They are the first such rows of the input."""

    first: Row | None = None
    last_id: bytes = b""
    has_sequel: bool = False
    """Whether an earlier input went on from the last of them with a row that this input lacks."""
    is_all: bool = True
    """Whether the stream has the input's last row with a derived id."""

    @property
    def is_fork(self) -> bool:
        """Whether the two inputs go on with different rows."""
        return self.has_sequel and not self.is_all

    def reach(self, event_id: bytes) -> None:
        """Note the next event of the stream that is a row of the input."""
        self.last_id, self.has_sequel = event_id, False

    def add(self, row: Row) -> None:
        """Note a row that is present or deleted."""
        if self.first is None and row.source == IdSource.DERIVED:
            self.first = row


class _ImportedKind(NamedTuple):
    """What the rules distinguish among the events with computed ids."""

    type: str
    is_identified: bool
    """Whether its id or its data shows its value of this `--id`."""


class _ErasedKind(NamedTuple):
    """What the rules distinguish among the erased events."""

    type: str
    has_computed_id: bool
    has_same_field: bool
    """Whether its id is from the field of this `--id`."""


class StreamRules:
    """The rules for one stream. Each of its events from before the import goes to `check_present`, `hold`
    or `count`. For a batch of rows, `match` then returns the present ones, `deleted` the lost ones among
    the others, and `check_missing` takes the rest. They raise `StreamMismatch` if the user must choose."""

    def __init__(
        self, stream: str, options: Options, id_field: str | None, types: Sequence[str], values: bytearray
    ) -> None:
        """`types` has the input's event types so far, and `values` the batch's values of `--id`."""
        self.stream, self.options, self._id_field = stream, options, id_field
        self._types, self._values = types, values
        self.loss: Loss | None = None
        self.input_name = b""
        """The name that the input's derived ids come from, if any."""
        self.beginning = Beginning()
        self.relies_on_field: Rejected | None = None
        """The error to raise unless the store shows, in any stream, that it knows this `--id`."""
        self._unmatched: dict[bytes, Held] = {}
        """By id, the held events that are none of the rows so far. No counter below includes a row."""
        self._copies: dict[bytes, bytes] = {}
        """The ids of the undeleted copies, by copy key."""
        self._imported = Counter[_ImportedKind]()
        self._with_same_name = 0
        """How many events are from an input with this `input_name`."""
        self._held_hashes = Counter[int]()
        self._erased = Counter[_ErasedKind]()
        self._has_same_ids = False
        """Whether an event has shown that an earlier import computed its ids like this one."""

    @property
    def is_repetition(self) -> bool:
        """Whether an earlier input had exactly these rows. A lost or erased event may hide more."""
        beginning = self.beginning
        is_hidden = beginning.first is not None and (self.loss is not None or bool(+self._erased))
        return beginning.is_all and not (beginning.has_sequel or is_hidden)

    def hold(self, event_id: bytes, held: Held) -> None:
        """Remember an event that may be a row of the input, or may equal one."""
        self._unmatched[event_id] = held
        if is_copy(event_id):
            self._copies[event_id[:COPY_KEY_BYTES]] = event_id
        self._held_hashes.update(held.hashes)
        self.count(event_id, held)

    def count(self, event_id: bytes, held: Held, change: int = 1) -> None:
        """Only count an event, which takes no memory."""
        has_same_field = self._id_field is not None and is_from_field(event_id, self._id_field)
        self._has_same_ids |= has_same_field
        if self.input_name and is_from_input(event_id, self.input_name):
            self._with_same_name += change
        if held.may_be_imported:
            is_identified = has_same_field or held.has_id_field or is_copy(event_id)
            self._imported[_ImportedKind(held.type, is_identified)] += change
        if held.is_erased:
            self._erased[_ErasedKind(held.type, is_derived(event_id), has_same_field)] += change

    def match(self, rows: Iterable[Row]) -> dict[bytes, bool]:
        """The ids of the present rows, each with whether the stream has only an undeleted copy of it."""
        present: dict[bytes, bool] = {}
        for row in rows:
            event_id = row.id
            if self._copies and event_id not in self._unmatched:
                event_id = self._copies.get(copy_key(self.stream, row.id), row.id)
            if held := self._unmatched.pop(event_id, None):
                self._held_hashes.subtract(held.hashes)
                self.count(event_id, held, -1)
                self.check_present(row, held)
                present[row.id] = event_id != row.id
            if row.source == IdSource.DERIVED:
                self.beginning.is_all = held is not None
        return present

    def check_present(self, row: Row, held: Held) -> None:
        """Check that a row has the content of the event with its id."""
        self._has_same_ids = True
        self.beginning.add(row)
        is_edited = held.contents and row.content and row.content not in held.contents
        if is_edited and not self.options.skip_edited:
            raise self.error(row, _EDITED)

    def deleted(
        self,
        rows: Sequence[Row],
        present: Mapping[bytes, bool],
        parts: Mapping[bytes, int],
        *,
        keeps_ids: bool,
        imported_lines: int,
    ) -> set[bytes]:
        """The ids of the rows that are lost events. `parts` has the length of each deleted part that begins
        with a row's id. `keeps_ids` says that the stream began with ids that outlast a deletion, and
        `imported_lines` how many lines an earlier import has stored."""
        loss, deleted, in_doubt = self.loss, set[bytes](), list[Row]()
        assert loss is not None
        # A derived id is a hash of the one before it, so the store has had all rows before a known one.
        derived = (at for at, row in enumerate(rows) if row.source == IdSource.DERIVED)
        last_known = max([0, *(at for at in derived if rows[at].id in present or rows[at].id in parts)])
        for at, row in enumerate(rows):
            is_exported, is_chained = row.source == IdSource.EXPORT, row.source == IdSource.DERIVED
            rest_of_part, loss.rest_of_part = parts.get(row.id, loss.rest_of_part), 0
            if row.id in present:
                is_undeleted = present[row.id]
                loss.unexplained -= is_undeleted
                loss.is_passed |= not is_undeleted and (is_exported or is_chained)
            elif rest_of_part or row.line <= imported_lines or (is_chained and at < last_known):
                deleted.add(row.id)
                self.beginning.add(row)
                loss.erased.pop(row.id, None)
                loss.unexplained -= 1
                loss.is_passed |= is_exported
                loss.rest_of_part = max(0, rest_of_part - 1) if is_exported else 0
            elif is_exported and row.time_us > loss.until_us:
                continue  # the source stored it after the deletion
            elif not (loss.is_passed and (is_exported or is_chained)):
                in_doubt.append(row)
        if in_doubt and loss.unexplained > 0:
            deleted.update(row.id for row in self._assumed_deleted(loss, in_doubt, keeps_ids=keeps_ids))
        return deleted

    def _assumed_deleted(self, loss: Loss, in_doubt: list[Row], *, keeps_ids: bool) -> list[Row]:
        """Those of the rows with unknown ids that count as lost events."""
        assumed, sources = _assumption(self.options, self.stream), {row.source for row in in_doubt}
        if assumed == "new":
            return []
        has_erased = bool(loss.erased_sources)
        has_other_erased = has_erased and len(sources | loss.erased_sources) > 1
        if keeps_ids and IdSource.DERIVED not in sources and not has_other_erased:
            if IdSource.FIELD in sources:  # the store may know these rows by another field
                self.relies_on_field = self.error(in_doubt[0], _UNKNOWN_FIELD)
            return []
        # `--undelete` stores a row either way, but a row with an id of its own must keep it if it is new.
        is_harmless = self.options.undelete and sources <= {IdSource.DERIVED, IdSource.EXPORT}
        if assumed is None and (has_erased or not is_harmless):
            message = _IN_DOUBT + _WITH_ERASED * has_erased
            raise self.error(in_doubt[0], message, count=pluralize(len(in_doubt), "event"))
        if has_erased and len(in_doubt) > loss.unexplained and IdSource.EXPORT not in sources:
            raise self.error(in_doubt[0], _MAY_BE_ERASED)
        lost = in_doubt[: loss.unexplained]
        self.beginning.add(lost[0])
        if self.options.undelete:  # they will be stored, and may have come back under other ids
            self._check_not_unmatched(lost)
        loss.unexplained -= len(lost)
        return lost

    def check_missing(
        self, rows: Callable[[], Iterable[Row]], lost: Container[bytes], is_joined: Callable[[int], bool]
    ) -> None:
        """Check that the rows which are neither present nor deleted are new. `lost` has those of their
        `respelled` ids that belong to deleted events which the input lacks. `is_joined` says whether a line
        is in a later one of the concatenated files that have this stream."""
        if self.options.new_events:
            self._check_continuation(rows())
            return
        if self.loss is not None:
            self._check_not_lost(rows(), self.loss.erased, lost)
        for row in rows():
            if row.source == IdSource.DERIVED and is_joined(row.line):
                raise self.error(row, _JOINED)
        self._check_not_unmatched(rows())

    def _check_continuation(self, rows: Iterable[Row]) -> None:
        """Check that these missing rows are not the rest of a changed input, since an edit changes the
        derived ids of all later rows."""
        is_forked = self.options.again and self.beginning.is_fork
        for row in rows if self._with_same_name or is_forked else ():
            if self._with_same_name and row.source == IdSource.DERIVED:
                raise self.error(row, _NAME_REUSED)
            if is_forked and row.source == IdSource.DERIVED and self._is_held(row):
                raise self.error(row, _NO_CONTINUATION)

    def _check_not_lost(
        self, rows: Iterable[Row], erased: dict[bytes, str], lost: Container[bytes]
    ) -> None:
        """Check that none of these missing rows is a lost event under another id."""
        types, hashes = set(erased.values()), set(map(hash, erased))
        for row in rows:
            if row.other_id in hashes or self._had_type(row, types, erased):
                raise self.error(row, _ERASED)
            if lost and any(id_ in lost for id_ in self.respelled(row)):
                raise self.error(row, _OTHER_ID)

    def _check_not_unmatched(self, rows: Iterable[Row]) -> None:
        """Check that none of these missing rows can be an unmatched event."""
        if self.options.new_events or not (self._unmatched or self._imported or self._erased):
            return
        imported, erased = +self._imported, +self._erased
        has_other_ids = any(not kind.is_identified and kind.type in self._types for kind in imported)
        # An erased event has no data. Only an id from the same field shows which row it was.
        erased_types = [kind.type for kind in erased if kind.has_same_field]
        unknown = [] if self._has_same_ids else list(erased)
        has_unknown_import = any(kind.has_computed_id for kind in unknown)
        for row in rows:
            is_stored = self._is_held(row)
            if row.source == IdSource.DERIVED:
                if imported or is_stored or unknown:
                    raise self.error(row, _WITHOUT_ID if imported or is_stored else _ERASED)
            elif row.source != IdSource.EXPORT:
                # If a row's own id has the derived form, such events may be earlier rows of its source.
                is_distinct = row.source == IdSource.FIELD or not is_derived(row.id)
                if is_stored or (has_other_ids and is_distinct):
                    raise self.error(row, _OTHER_ID)
                is_unknown = row.source == IdSource.FIELD and has_unknown_import
                if is_unknown or self._had_type(row, erased_types, self._unmatched):
                    raise self.error(row, _ERASED)

    def _is_held(self, row: Row) -> bool:
        """Whether an unmatched event equals the row, or has another id of it."""
        return any(each and self._held_hashes[each] for each in row.hashes)

    def _had_type(self, row: Row, types: Iterable[str], ids: Container[bytes]) -> bool:
        """Whether the row would get one of these ids with one of these types, in any usual spelling."""
        others = (id_ for type_ in types for id_ in self._ids(row, type_, _WIDTH_MAX))
        return row.source == IdSource.FIELD and any(id_ in ids for id_ in others)

    def respelled(self, row: Row) -> Iterator[bytes]:
        """The row's other ids if its `--id` is a whole number: those of `7` and `7.0`."""
        ids = self._ids(row, self._types[row.type_at], 0) if row.source == IdSource.FIELD else []
        return (id_ for id_ in ids if id_ != row.id)

    def _ids(self, row: Row, type_: str, width_max: int) -> list[bytes]:
        start = row.value_at
        value = self._values[start : self._values.index(VALUE_END, start)].decode(errors="surrogatepass")
        number, values = plain(value), {value}
        if number.isdigit():
            values.update(map(number.zfill, range(width_max + 1)), [f"{number}.0"])
        return [field_id(self.stream, type_, self._id_field or "", each) for each in values]

    def error(self, row: Row, message: str, **values: str) -> Rejected:
        text = message.format(stream=self.stream, name=shlex.quote(self.stream), **values)
        return at_line(row.place, StreamMismatch(text))


def is_copy(event_id: bytes) -> bool:
    """Whether the id may be that of an undeleted event."""
    return is_derived(event_id) and int.from_bytes(event_id[COPY_KEY_BYTES:]) < _GENERATION_MAX


def _assumption(options: Options, stream: str) -> Literal["deleted", "new"] | None:
    """The user's choice for a stream. Its exact name wins, and then the longest prefix."""
    deleted, new = _precision(options.assume_deleted, stream), _precision(options.assume_new, stream)
    return None if deleted == new else "deleted" if deleted > new else "new"


def _precision(patterns: Sequence[str], stream: str) -> int:
    """How specifically the best pattern matches the stream; 0 if none does."""
    if stream in patterns:
        return len(stream) + 2  # more than the longest prefix with its `*`
    return max([0, *(len(each) for each in patterns if each[-1:] == "*" and stream.startswith(each[:-1]))])
