"""What a receipt says about each read model, and about each group whose members it waits for."""

import asyncio
from collections.abc import Callable, Sequence
from shlex import quote
from typing import NamedTuple, Protocol

from allsource.common.groups.erasure_progress import ErasureProgress, erasure_progress, last_filter
from allsource.common.groups.pause_wait import Assignment
from allsource.common.receipts.deleted_labels import DeletedLabels
from allsource.common.receipts.members import may_start_with_erased
from allsource.storage.groups.group_records import GroupReader, current_failures, newest_type
from allsource.storage.model.deletion.deletions import TYPES
from allsource.storage.model.deletion.erasure_receipt import DataCopy, ReceiptId
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.stream_names.groups import group_exists

_REBUILD = "rebuild it with `allsource rebuild`"
_FOREIGN = "(of another namespace)"
_FETCHED = (
    "a member may still start a call with data that it fetched before the erasure. One of release 0.13 or"
    " older must get past the erasure, or stop"
)
_ASK_OPERATOR = "ask an operator, whose receipt names it"


class ReceiptStore(GroupReader, Protocol):
    """The reads for a receipt, without regard to the grants of its user."""

    @property
    def partition_count(self) -> int: ...

    async def founding_id(self) -> str: ...

    async def groups_in(self, partition: int) -> list[str]: ...

    async def assignment(self, group: str) -> Assignment: ...


class Audience(NamedTuple):
    """A namespace's user who asks for a receipt (rule 151). The functions take a group's name."""

    scope: ErasureScope
    is_foreign: Callable[[str], bool]
    """Whether the group is another namespace's, and its name is hidden from the user."""
    may_read: Callable[[str], bool]
    """Whether one of the group's consumers may read streams within the scope."""

    async def is_concerned_by(self, store: ReceiptStore, group: str) -> bool:
        """Whether the group can have read events within the scope."""
        if (wanted := await last_filter(store, group)) is None:
            return self.may_read(group)
        return self.scope.overlaps(wanted.prefixes or (wanted.prefix,))


async def groups_for(store: ReceiptStore, audience: Audience | None) -> list[str]:
    """The groups that a receipt concerns, by name."""
    found = await asyncio.gather(*map(store.groups_in, range(store.partition_count)))
    return [
        group
        for group in sorted(name for names in found for name in names)
        if audience is None or await audience.is_concerned_by(store, group)
        if group_exists(await newest_type(store, group))
    ]


async def group_copies(
    store: ReceiptStore,
    groups: Sequence[str],
    partitions: Sequence[int],
    covered: ReceiptId,
    labels: DeletedLabels,
    audience: Audience | None,
) -> tuple[list[DataCopy], list[str]]:
    """These groups, as of the covered deletion records in these partitions. The read models that keep
    erased data by their own declaration come separately, as what the store cannot see."""
    copies, unseen, scope = [], [], audience.scope if audience else None
    count, until_us = store.partition_count, covered.until_us
    types = list(TYPES.values()) if labels.newest_us else [TYPES["erase"]]
    for group in groups:
        progress = await erasure_progress(store, group, count, partitions, until_us, scope)
        name = _FOREIGN if audience and audience.is_foreign(group) else group
        if progress == "keeps":
            unseen.append(f'what the read model {name} keeps, which has on_erased="keep"')
        elif progress == "discarded":
            unseen.append(f"what the read model {name} keeps, whose notice a user has discarded")
        elif progress != "no_table":
            problem, step = await _problem_of(store, group, progress)
            if not problem and await labels.may_be_held_by(group, partitions):
                problem, step = _deleted_labels(covered, labels.confirmation(group))
            copies.append(
                DataCopy("read_model", name, problem, _ASK_OPERATOR if step and name != group else step)
            )
            if problem:
                continue
        share = await store.assignment(group)
        if await may_start_with_erased(
            store, group, share, count, partitions, types=types, until_us=until_us, scope=scope
        ):
            copies.append(DataCopy("group", name, _FETCHED))
    return copies, unseen


def _deleted_labels(covered: ReceiptId, confirmation: str) -> tuple[str, str]:
    return (
        "it may have handled labelled events that were deleted before an erasure by label, which does not"
        " find those",
        f"{_REBUILD} (with --skip-deleted if it has gaps). Or remove what it has of the erased labels"
        f" yourself, and run `allsource receipt {covered} --destroyed {quote(confirmation)}`",
    )


async def _problem_of(store: ReceiptStore, group: str, progress: ErasureProgress) -> tuple[str, str]:
    """The problem and the next step."""
    match progress:
        case "narrowed":
            return "it may have rows of an erased stream that its prefix no longer covers", _REBUILD
        case "unaware":
            step = f"upgrade its workers and let them run, or {_REBUILD}"
            return "a worker has passed over a notice, as those before 0.13 did", step
        case "parked":
            step = f"give it a working on_erased function, and run `allsource groups replay {quote(group)}`"
            return "it has parked a notice", step
        case "skipped":
            return "it was moved past a notice", _REBUILD
        case "behind":
            return await _why_behind(store, group)
        case _:
            return "", ""


async def _why_behind(store: ReceiptStore, group: str) -> tuple[str, str]:
    share, name, problem = await store.assignment(group), quote(group), "it has not reached a notice"
    if share.paused:
        return f"{problem}, and is paused", f"run `allsource groups resume {name}`"
    if await current_failures(store, group, store.partition_count):
        return (
            f"{problem}, and is failing",
            f"resolve the failure that `allsource groups show {name}` shows",
        )
    if not share.holders:
        step = f"start its worker, or drop its tables and run `allsource groups delete {name}`"
        return f"{problem}, and is stopped", step
    return problem, ""
