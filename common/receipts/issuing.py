"""Finds which deletions a receipt covers, and puts the receipt together (rule 142)."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from allsource.common.receipts.deleted_labels import DeletedLabels, MoveMark, is_confirmation
from allsource.common.receipts.read_models import Audience, ReceiptStore, group_copies, groups_for
from allsource.storage.model.deletion.erasure_receipt import (
    UNSEEN,
    UNSEEN_IN_NAMESPACE,
    DataCopy,
    ErasureReceipt,
    ReceiptId,
    of_another_store,
    store_digest,
)
from allsource.storage.model.errors import NotFound
from allsource.storage.model.partition import deletions_stream


async def issue(
    store: ReceiptStore,
    covered: ReceiptId | None,
    destroyed: Sequence[str],
    files: Callable[[ReceiptId], Awaitable[Sequence[DataCopy]]],
    move_mark: MoveMark,
    *,
    unseen: Sequence[str] = (),
    audience: Audience | None = None,
) -> ErasureReceipt:
    """The receipt with this id, or a new one. `files` reports on the store's own files, and `unseen` are
    the copies of them that it cannot see. It first records the confirmations of read models in
    `destroyed`. Raises `InvalidRequest` for an id of another store."""
    newest = await asyncio.gather(*[_newest_record(store, p) for p in range(store.partition_count)])
    versions, times_us = zip(*newest, strict=True)
    now = ReceiptId(sum(versions), max(times_us), store_digest(await store.founding_id()))
    covered = covered or now
    if covered.store != now.store or covered.deletions > now.deletions:
        raise of_another_store(covered)
    partitions = [partition for partition, version in enumerate(versions) if version]
    groups, scope = await groups_for(store, audience), audience.scope if audience else None
    labels = DeletedLabels(store, store.partition_count, covered.until_us, scope)
    await labels.load()
    own = [group for group in groups if not (audience and audience.is_foreign(group))]
    for name in filter(is_confirmation, destroyed):
        await labels.confirm(name, own, move_mark)
    read_models, kept = await group_copies(store, groups, partitions, covered, labels, audience)
    copies, unseen = (*await files(covered), *read_models), (*kept, *UNSEEN, *unseen)
    if audience is None:
        return ErasureReceipt(str(covered), copies, unseen)
    return ErasureReceipt(str(covered), copies, (*unseen, *UNSEEN_IN_NAMESPACE), audience.scope.namespaces)


async def _newest_record(store: ReceiptStore, partition: int) -> tuple[int, int]:
    """The version and the timestamp of a partition's newest deletion record; 0 if it has none."""
    try:
        stream = deletions_stream(partition, store.partition_count)
        page = await store.read_stream(stream, limit=1, backward=True)
    except NotFound:
        return 0, 0
    return page.current_version, max((event.timestamp_us for event in page.events), default=0)
