"""Looks up the appends that have stored given event ids.

Like the check for a retry, it finds only the first id of each part, and only until the append's events have
been deleted for the deduplication window. The lookup of one id also finds a command without events
whose key gives that id (`command_keys`)."""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Annotated, NamedTuple
from uuid import UUID

from msgspec import Meta

from allsource.storage.model.answers import AppendedStream, AppendResult
from allsource.storage.model.appends.append_results import result_of
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.command_keys import CommandRow, CommandRows, row_of, rows_in
from allsource.storage.model.entry import StoredAppend
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.packing import Natural
from allsource.storage.model.partition import check_stream_id

IDS_MAX = 1000
"""The most ids of one request."""
_STREAMS_MAX = 2048
"""A page ends once its appends list this many streams."""

_EventId = Annotated[bytes, Meta(min_length=16, max_length=16)]


class StoredPart(NamedTuple):
    """The events that an append has stored in one stream, beginning with the id that was looked up."""

    first_version: int
    last_version: int
    """A part ends before the next id that the caller gave, and in a batch handler after one event."""
    result: AppendResult
    """What a retry of the whole append returns."""


class LookupIds(NamedTuple):
    """Find the appends in which these ids begin a part. With `keeps_ids`, it also finds the ids that were
    kept beyond the deduplication window (`kept_ids`)."""

    stream: str
    ids: Annotated[tuple[_EventId, ...], Meta(min_length=1, max_length=IDS_MAX)]
    keeps_ids: bool = False

    @property
    def local(self) -> bool:
        """Always False: only the leader responds."""
        return False

    @property
    def token(self) -> str:
        """Always empty: the read is linearizable."""
        return ""


class FoundAppend(NamedTuple):
    """The fields of an `AppendResult`, and the `parts` that begin with a wanted id: the id's index in the
    request, and the first and the last version. Both are 0 for a part of another stream."""

    index: Natural  # type: ignore[assignment]  # a field, not tuple.index
    first_position: Natural
    last_position: Natural
    streams: tuple[AppendedStream, ...]
    tag_number: Natural
    timestamp_us: Natural
    parts: tuple[tuple[Natural, Natural, Natural], ...]

    @classmethod
    def of(cls, result: AppendResult, parts: Iterable[tuple[int, int, int]]) -> FoundAppend:
        # Leave out fillers (rule 113), whose stream name is empty.
        streams = tuple([each for each in result.streams if each.stream])
        location = result.index, result.first_position, result.last_position
        return cls(*location, streams, result.tag_number, result.timestamp_us, tuple(parts))

    def result(self, partition: int) -> AppendResult:
        fields = partition, self.index, self.first_position, self.last_position, self.streams
        return AppendResult(
            *fields, duplicate=True, tag_number=self.tag_number, timestamp_us=self.timestamp_us
        )


class IdsPage(NamedTuple):
    """The response for the first `answered` ids of a `LookupIds`; it answers at least one.

    `began_kept` helps an import to tell a new row from one that was deleted long ago (rule 137). It is
    set if the stream has deleted events, and both its first append and this request have `keeps_ids`.
    `command` is the row of the command with the request's only id, if the stream has one.
    """

    partition: Natural
    answered: Natural
    appends: tuple[FoundAppend, ...]
    began_kept: bool
    command: CommandRows = b""

    def may_be_command(self, request: LookupIds) -> bool:
        """Whether the response needs `with_command`."""
        return len(request.ids) == 1 and not self.appends

    def with_command(self, request: LookupIds, rows: bytes) -> IdsPage:
        """The response, given the `commands` of the stream's timer record."""
        return self._replace(command=row_of(rows, request.ids[0]))


class _WithCommand[Id](dict[Id, StoredPart]):
    """The result of a lookup that has found no events, but a command."""

    command: CommandRow


def command_in(found: object) -> CommandRow | None:
    """The command without events that a `lookup` has found."""
    return found.command if isinstance(found, _WithCommand) else None


class IdsPageBuilder:
    """Collects the appends for the ids of a request, in their order."""

    def __init__(self, request: LookupIds, partition: int) -> None:
        self._request, self._partition = request, partition
        self._answered = self._streams = 0
        # By an append's first position: its result, and its `FoundAppend.parts`.
        self._appends: dict[int, tuple[AppendResult, list[tuple[int, int, int]]]] = {}
        # By that position and a part's first id: the part's first and last version.
        self._versions: dict[tuple[int, bytes], tuple[int, int]] = {}

    @property
    def is_full(self) -> bool:
        return self._streams >= _STREAMS_MAX

    def add(self, stored: StoredAppend | None) -> None:
        """Answer the next id with the append in which it begins a part, if there is one."""
        id_index = self._answered
        self._answered += 1
        if stored is None:
            return
        position = stored.first_position
        if position not in self._appends:
            result = result_of(stored, duplicate=True)
            self._appends[position] = result, []
            self._streams += len(result.streams)
            for part in stored.parts:
                is_same_stream = part.stream == self._request.stream
                versions = (part.first_version, part.last_version) if is_same_stream else (0, 0)
                self._versions[position, part.first_id] = versions
        if (found := self._versions.get((position, self._request.ids[id_index]))) is not None:
            _, found_parts = self._appends[position]
            found_parts.append((id_index, *found))

    def page(self, began_kept: bool = False) -> IdsPage:
        appends = [FoundAppend.of(result, parts) for result, parts in self._appends.values() if parts]
        return IdsPage(self._partition, self._answered, tuple(appends), began_kept)


def parts_in(page: IdsPage) -> Iterator[tuple[int, StoredPart]]:
    """The parts of a page, each with the index of its id. A part of another stream has version 0."""
    for append in page.appends:
        result = append.result(page.partition)
        for at, first, last in append.parts:
            yield at, StoredPart(first, last, result)


async def look_up[Id: bytes | UUID](
    stream: str, ids: Iterable[Id], fetch: Callable[[LookupIds], Awaitable[IdsPage]]
) -> dict[Id, StoredPart]:
    """The `lookup` of a client or a repository. Raises `InvalidRequest`."""
    check_stream_id(stream)
    if isinstance(ids, (str, bytes)) or not isinstance(ids, Iterable):
        raise InvalidRequest(f"ids must be a list of event ids, not {describe_value(ids)}")
    given = list(ids)
    raw = [_id_bytes(each) for each in given]
    found: dict[int, StoredPart] = {}
    start = 0
    while start < len(raw):
        # `str.__str__` gives the plain string in a subclass of `str`, such as an enum member.
        page = await fetch(LookupIds(str.__str__(stream), tuple(raw[start : start + IDS_MAX])))
        if page.command and len(raw) == 1:
            remembered = _WithCommand[Id]()
            (remembered.command,) = rows_in(page.command)
            return remembered
        found.update((start + at, part) for at, part in parts_in(page) if part.first_version)
        start += page.answered
    return {given[at]: found[at] for at in sorted(found)}


def _id_bytes(value: object) -> bytes:
    if isinstance(value, UUID):
        return value.bytes
    if not isinstance(value, bytes) or len(value) != 16:
        raise InvalidRequest(f"an event id is a UUID or its 16 bytes, not {describe_value(value)}")
    return bytes(value)
