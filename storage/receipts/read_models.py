"""What a receipt says about each read model."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from shlex import quote
from typing import Protocol

from allsource.storage.groups.erasure_progress import ErasureProgress, erasure_progress
from allsource.storage.groups.group_records import GroupReader, current_failures, newest_type
from allsource.storage.groups.pause_wait import Assignment
from allsource.storage.model.deletion.erasure_receipt import DataCopy
from allsource.storage.model.stream_names.groups import group_exists

_REBUILD = "rebuild it with `allsource rebuild`"


class ReceiptStore(GroupReader, Protocol):
    """The reads for a receipt, without regard to the grants of its user."""

    @property
    def partition_count(self) -> int: ...

    async def founding_id(self) -> str: ...

    async def groups_in(self, partition: int) -> list[str]: ...

    async def assignment(self, group: str) -> Assignment: ...


async def read_model_copies(
    store: ReceiptStore, partitions: Sequence[int], until_us: int
) -> tuple[list[DataCopy], list[str]]:
    """The read models as of the deletion records up to a time in these partitions. Those that keep erased
    data by their own declaration come separately, as what the store cannot see."""
    found = await asyncio.gather(*map(store.groups_in, range(store.partition_count)))
    copies, unseen = [], []
    for group in sorted(name for names in found for name in names):
        if not group_exists(await newest_type(store, group)):
            continue
        progress = await erasure_progress(store, group, store.partition_count, partitions, until_us)
        if progress == "keeps":
            unseen.append(f'what the read model {group} keeps, which has on_erased="keep"')
        elif progress == "discarded":
            unseen.append(f"what the read model {group} keeps, whose notice a user has discarded")
        elif progress != "no_table":
            copies.append(DataCopy("read_model", group, *await _problem_of(store, group, progress)))
    return copies, unseen


async def _problem_of(store: ReceiptStore, group: str, progress: ErasureProgress) -> tuple[str, str]:
    """The problem and the next step."""
    match progress:
        case "unaware":
            step = f"upgrade its workers and let them run, or {_REBUILD}"
            return "a worker has passed over a notice, as those of 0.12 do", step
        case "parked":
            step = f"give it an on_erased function, and run `allsource groups replay {quote(group)}`"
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
