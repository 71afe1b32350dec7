"""Plans a removal without changing anything, and carries it out exactly as planned.

Planning sends each stream's command with a version that is never met. The node checks the user's grant and
the members' versions first, so a missing right on any stream stops the command before its first change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeVar

from allsource.cli.transfer.progress import ProgressLine
from allsource.client import Client
from allsource.storage.model import deletions
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    NotFound,
    StreamDeleted,
    WrongExpectedVersion,
)
from allsource.storage.model.expected import NEVER_MET, Expectation
from allsource.storage.model.partition import partition_of_tag, tag_of

IN_FLIGHT = 32
_PAGE = 1000

_T = TypeVar("_T")


class Removal(NamedTuple):
    """What to do to a stream."""

    operation: Literal["truncate", "delete", "erase"]
    before: int = 1
    forever: bool = False
    versions: tuple[int, ...] | None = None
    """Ascending. None means all."""

    def command(self, stream: str) -> deletions.Deletion:
        """The validated command. Raises `InvalidRequest`."""
        if self.operation == "truncate":
            return deletions.truncation(stream, self.before)
        if self.operation == "delete":
            return deletions.deletion(stream, self.forever)
        return deletions.erasure(stream, self.versions)

    async def send(self, client: Client, stream: str, expected: Expectation) -> None:
        """Make the request."""
        if self.operation == "truncate":
            await client.truncate(stream, self.before, expected_version=expected)
        elif self.operation == "delete":
            await client.delete(stream, forever=self.forever, expected_version=expected)
        else:
            await client.erase(stream, self.versions, expected_version=expected)


class Selection(NamedTuple):
    """The streams to change: exactly one of the first three fields is set."""

    stream: str | None
    prefix: str | None
    tag: str | None
    expected: int | None = None
    """The version that `stream` must have."""


@dataclass(slots=True)
class Step:
    """The planned change of one stream, and its result."""

    stream: str
    version: int
    """The stream's version in the preview, or 0 if it is already deleted."""
    removal: Removal
    versions: range | tuple[int, ...]
    """The versions of the affected events."""
    expected: Expectation
    result: str = "planned"
    """`planned`, `done` or an error code."""
    error: AllsourceError | None = None
    is_upper_bound: bool = False
    """Whether `versions` may include deleted ones, because the user cannot read the stream."""


async def plan(client: Client, selection: Selection, removal: Removal) -> list[Step]:
    """The steps, ordered by stream name. A stream with nothing to remove has none."""
    first_versions = await _first_versions(client, selection, removal)
    steps: list[Step] = []
    progress = ProgressLine("checked", "streams")

    async def check(stream: str) -> None:
        version = await _version_if_allowed(client, stream, removal)
        if selection.stream is not None:
            _check_exact(stream, version, selection.expected, removal)
        first = first_versions[stream]
        if (step := _step(stream, first or 1, version, removal, selection)) is not None:
            step.is_upper_bound = not first
            steps.append(step)
        progress.passed(1, (progress.events + 1) / len(first_versions))

    try:
        await _for_each(first_versions, check)
    finally:
        progress.end()
    return sorted(steps, key=lambda step: step.stream)


async def carry_out(client: Client, steps: list[Step]) -> None:
    """Set each step's result. A stream that has changed is skipped; any other error stops the run."""
    progress = ProgressLine("finished", "streams")

    async def take(step: Step) -> None:
        step.result = "outcome_unknown"  # if the command is interrupted now
        try:
            await step.removal.send(client, step.stream, step.expected)
        except AllsourceError as error:
            step.result, step.error = error.code, error
            if not isinstance(error, WrongExpectedVersion):
                raise
        else:
            step.result = "done"
        progress.passed(1, (progress.events + 1) / len(steps))

    try:
        await _for_each(steps, take)
    finally:
        progress.end()


def _step(stream: str, first: int, version: int, removal: Removal, selection: Selection) -> Step | None:
    """Fit the removal to a stream that holds the versions from `first` to `version`."""
    versions: range | tuple[int, ...] = range(first, version + 1)
    expected: Expectation = version
    if removal.operation == "delete":
        is_needed = version > 0 or selection.stream is not None
        return Step(stream, version, removal, versions, expected) if is_needed else None
    if removal.operation == "truncate":
        removal = removal._replace(before=min(removal.before, version + 1))
        versions, expected = range(first, removal.before), "any"  # later events are not affected
    elif removal.versions is not None:
        versions = tuple(one for one in removal.versions if first <= one <= version)
        removal, expected = removal._replace(versions=versions), "any"
    if selection.expected is not None:
        expected = selection.expected
    return Step(stream, version, removal, versions, expected) if versions else None


def _check_exact(stream: str, version: int, expected: int | None, removal: Removal) -> None:
    """Raise the error that the node would, for a stream that the user has named."""
    if expected is not None and expected != version:
        raise WrongExpectedVersion(stream, expected, version)
    if removal.operation == "delete":
        return
    if not version:
        raise NotFound(f"no stream {stream!r}: nothing was removed", stream=stream)
    state = deletions.applied(removal.command(stream), deletions.INTACT, version)
    if isinstance(state, AllsourceError):
        raise state


async def _version_if_allowed(client: Client, stream: str, removal: Removal) -> int:
    """The stream's version. Raises the error that prevents its removal."""
    try:
        await removal.send(client, stream, NEVER_MET)
    except WrongExpectedVersion as error:
        return int(error.details["actual"])
    raise AssertionError("no stream has this version")


async def _first_versions(client: Client, selection: Selection, removal: Removal) -> dict[str, int]:
    """The selected streams, each with its first version, or 0 if that is unknown."""
    if selection.prefix is not None:
        infos = await client.list_streams(prefix=selection.prefix, limit=None)
        return {info.stream: info.first_version for info in infos}
    if selection.tag is not None:
        return await _of_tag(client, selection.tag)
    stream = selection.stream
    assert stream is not None
    try:
        return {stream: (await client.stream_info(stream)).first_version}
    except AccessDenied:  # the role `delete` alone is enough for one stream
        return {stream: 0}
    except (NotFound, StreamDeleted) as error:
        is_forever = isinstance(error, StreamDeleted)
        if removal.operation != "delete" or not (is_forever or error.details.get("deleted_at")):
            raise
        return {stream: 1} if removal.forever and not is_forever else {}


async def _of_tag(client: Client, tag: str) -> dict[str, int]:
    partition = partition_of_tag(tag, len((await client.cluster())["partitions"]))
    found: dict[str, int] = {}
    try:
        after = ""
        while infos := await client.list_streams(partition=partition, after=after, limit=_PAGE):
            found |= {info.stream: info.first_version for info in infos if tag_of(info.stream) == tag}
            after = infos[-1].stream
    except AccessDenied:  # a grant on the tag shows the streams that still have events
        start = 1
        while start:
            page = await client.read_tag(tag, from_number=start, limit=_PAGE)
            for event in page.events:
                found.setdefault(event.stream, event.version)
            start = page.next_from
    return found


async def _for_each(items: Iterable[_T], act: Callable[[_T], Awaitable[None]]) -> None:
    """Act on several items at a time. After an error, finish those in flight, and raise it."""
    remaining, errors = iter(items), list[AllsourceError]()

    async def work() -> None:
        for item in remaining:
            if errors:
                return
            try:
                await act(item)
            except AllsourceError as error:
                errors.append(error)

    await asyncio.gather(*(work() for _ in range(IN_FLIGHT)))
    if errors:
        raise errors[0]
