"""What a receipt says about each read model, and about each group whose members it waits for."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from shlex import quote
from typing import NamedTuple, Protocol

from allsource.storage.groups.erasure_progress import ErasureProgress, erasure_progress, last_filter
from allsource.storage.groups.group_records import GroupReader, current_failures, newest_type
from allsource.storage.groups.pause_wait import Assignment
from allsource.storage.model.deletion.deletions import TYPES
from allsource.storage.model.deletion.erasure_receipt import DataCopy
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.stream_names.groups import group_exists
from allsource.storage.receipts.members import may_start_with_erased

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


async def read_model_copies(
    store: ReceiptStore, partitions: Sequence[int], until_us: int, audience: Audience | None = None
) -> tuple[list[DataCopy], list[str]]:
    """The read models as of the deletion records up to a time in these partitions. Those that keep erased
    data by their own declaration come separately, as what the store cannot see."""
    found = await asyncio.gather(*map(store.groups_in, range(store.partition_count)))
    copies, unseen, scope = [], [], audience.scope if audience else None
    for group in sorted(name for names in found for name in names):
        if audience and not await audience.is_concerned_by(store, group):
            continue
        if not group_exists(await newest_type(store, group)):
            continue
        progress = await erasure_progress(store, group, store.partition_count, partitions, until_us, scope)
        name = _FOREIGN if audience and audience.is_foreign(group) else group
        if progress == "keeps":
            unseen.append(f'what the read model {name} keeps, which has on_erased="keep"')
        elif progress == "discarded":
            unseen.append(f"what the read model {name} keeps, whose notice a user has discarded")
        elif progress != "no_table":
            problem, step = await _problem_of(store, group, progress)
            copies.append(
                DataCopy("read_model", name, problem, _ASK_OPERATOR if step and name != group else step)
            )
            if problem:
                continue
        share, count = await store.assignment(group), store.partition_count
        if await may_start_with_erased(
            store, group, share, count, partitions, types=[TYPES["erase"]], until_us=until_us, scope=scope
        ):
            copies.append(DataCopy("group", name, _FETCHED))
    return copies, unseen


async def _problem_of(store: ReceiptStore, group: str, progress: ErasureProgress) -> tuple[str, str]:
    """The problem and the next step."""
    match progress:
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
