"""Decides on a whole input from what its streams have shown (rule 140). Pure.

Inputs that begin a stream with the same rows derive the same ids for those rows. Suppose that an earlier
input had A, B, and that the user says with `--new-events` that the rows of this file are new:

    the file has    the stream shows                result
    A, B            the same input                  nothing is stored
    A, C            a *fork*: B came after A        A and C are stored, under the file's own name
    A, B, C         perhaps an interrupted import   the user chooses `--again` or `--input-name`
    A               perhaps an older copy           the same

A fork in one stream shows that the whole file is another input. `input_names` has the ids that it gets.
"""

from allsource.cli.transfer.destination import StreamMismatch
from allsource.cli.transfer.importer.options import Options
from allsource.cli.transfer.importer.row_rules import StreamRules
from allsource.storage.model.errors import Rejected

_NAME = "--input-name with a name that no other input has had, such as its date"
_SAME_BEGINNING = (
    "this row has no id, and an earlier input began stream {stream!r} with an equal row. Pass --again to"
    f" skip such rows if they are the same events, as after an interruption. If they are new, pass {_NAME}"
)
_MAY_NEED_NAME = (
    f". An earlier input began a stream with the same rows as this one. If those are new too, pass {_NAME}"
)


class NeedsName(Exception):
    """The input must be read again with this name."""

    def __init__(self, name: bytes) -> None:
        self.name = name


class Verdict:
    """Collects the results of the streams. `own_name` is that of `StoredRows`, and `is_named` says that the
    ids come from a name already."""

    def __init__(self, options: Options, own_name: bytes, *, is_named: bool) -> None:
        self.errors: list[Rejected] = []
        """What the rules of single streams have raised."""
        self._options, self._own_name, self._is_named = options, own_name, is_named
        self._same_beginning: Rejected | None = None
        self._unknown_field: Rejected | None = None
        self._has_fork = False
        self._is_repetition = bool(own_name)

    def add(self, rules: StreamRules) -> None:
        beginning = rules.beginning
        self._unknown_field = self._unknown_field or rules.relies_on_field
        self._has_fork |= beginning.is_fork
        self._is_repetition &= rules.is_repetition
        if beginning.first and not (self._same_beginning or self._is_named):
            self._same_beginning = rules.error(beginning.first, _SAME_BEGINNING)

    def check(self, *, is_field_known: bool) -> None:
        """Raise `NeedsName`, or `StreamMismatch` if the user must choose."""
        can_name = self._has_fork and bool(self._own_name)
        if self._same_beginning and self._options.new_events and not self._options.again:
            if can_name:
                raise NeedsName(self._own_name)
            if not self._is_repetition:
                raise self._same_beginning
        if self.errors:
            error = min(self.errors, key=lambda each: each.details.get("line", 0))
            if self._same_beginning and not can_name and error.message.endswith("--new-events"):
                raise StreamMismatch(error.message + _MAY_NEED_NAME, **error.details)
            raise error
        if self._unknown_field and not is_field_known:
            raise self._unknown_field
