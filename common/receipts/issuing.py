"""Puts a receipt together (rule 142)."""

from collections.abc import Awaitable, Callable, Sequence

from allsource.common.receipts.covered import Append, record_counts, whole_store_id
from allsource.common.receipts.deleted_labels import DeletedLabels, is_confirmation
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
from allsource.storage.model.entry import Mark
from allsource.storage.model.queries import marks_alone


async def issue(
    store: ReceiptStore,
    covered: ReceiptId | None,
    destroyed: Sequence[str],
    files: Callable[[ReceiptId], Awaitable[Sequence[DataCopy]]],
    append: Append,
    *,
    unseen: Sequence[str] = (),
    audience: Audience | None = None,
) -> ErasureReceipt:
    """The receipt with this id, or a new one. `files` reports on the store's own files, and `unseen` are
    the copies of them that it cannot see. It first records the confirmations of read models in
    `destroyed`. Raises `InvalidRequest` for an id of another store."""

    async def move_mark(mark: Mark) -> None:
        await append(marks_alone(0, [mark], store.partition_count))

    store_id = store_digest(await store.founding_id())
    covered = covered or await whole_store_id(store, store_id, append)
    versions = await record_counts(store)
    if covered.store != store_id or covered.deletions > sum(versions):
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
