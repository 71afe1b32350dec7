"""Chooses what a receipt covers. One for the whole store ends every team's wait for a backup."""

from collections.abc import Collection, Sequence

from allsource.cli.backup.waiting import waiting_deletions
from allsource.cli.by_namespace import namespaces_in, prefixes_of
from allsource.cli.control.status import ClusterStatus
from allsource.cli.deletion.reading import read_patiently
from allsource.cli.loop import run_loop
from allsource.cli.output import note
from allsource.cli.targets import Target
from allsource.client import Client
from allsource.cluster.protocol.requests import ReadReceipt
from allsource.storage.model.deletion.erasure_receipt import START, ReceiptId, namespaces_text
from allsource.storage.model.errors import AccessDenied, InvalidRequest, UpgradeRequired
from allsource.storage.model.stream_names.namespaces import Namespace, Namespaces


class ErasureReceiptScope:
    """The namespaces of the receipt that will follow an erasure. Without any, it covers what the user's
    receipts do. Raises an error if the `given` one can have no receipt, so before anything is erased."""

    def __init__(self, target: Target, given: Namespace | None) -> None:
        self._target, self._is_fixed = target, bool(given or target.database)
        self.namespaces: Sequence[Namespace] = [given] if given else []
        self.may_scavenge = True
        """False if that would end a team's wait for a backup, which only `allsource receipt` does."""
        self._declared: Namespaces | None = None
        self._owners: set[Namespace | None] | None = None
        if given:
            run_loop(self._check())

    def include(self, names: Collection[str]) -> None:
        """Add streams or prefixes that the erasure selects, and say what the receipt will cover."""
        if not self._is_fixed:
            run_loop(self._include(names))

    async def _check(self) -> None:
        async with self._target.connect() as client:
            await _check_limited(client, self.namespaces)

    async def _include(self, names: Collection[str]) -> None:
        async with self._target.connect() as client:
            if self._declared is None:
                self._declared = Namespaces(namespaces_in(await client.cluster()))
            owners = {*(self._owners or ()), *map(self._declared.owning, names)}
            if not self._declared or owners == self._owners:
                return
            self._owners, self.namespaces, why = owners, [], ""
            if owners and None not in owners:
                within = sorted(filter(None, owners))
                text = namespaces_text(tuple(each.name for each in within))
                try:
                    await _check_limited(client, within)
                except (UpgradeRequired, AccessDenied, InvalidRequest) as error:
                    why = f"note: the receipt cannot be limited to {text} [{error.code}]"
                else:
                    self.namespaces = within
                    note(f"the receipt covers only {text}")
                    return
            if kept := await waiting_for_whole_store(self._target, client, "", will_erase=True):
                self.may_scavenge = False
                note(
                    f"warning: {kept}. This receipt covers the whole store, so it starts no scavenge, which"
                    " would remove them. Take a backup, and then follow the receipt's step"
                )
            if why and kept is not None:
                note(why)


async def _check_limited(client: Client, namespaces: Sequence[Namespace]) -> None:
    """Raise an error unless this user can have a receipt for these namespaces. Starts no scavenge."""
    try:
        receipt = await read_patiently(client, ReadReceipt(prefixes=prefixes_of(namespaces)))
        is_upgraded = bool(ReceiptId.parse(receipt.receipt_id).alias)  # only if no node runs 0.13
    except UpgradeRequired:
        is_upgraded = False
    if not is_upgraded:
        raise UpgradeRequired(
            "a receipt for a namespace needs all nodes upgraded, so nothing was erased. Finish the upgrade,"
            " or run `erase` without --wait and have a user of the namespace run `allsource receipt`",
            nodes=[],
        )


async def warn_of_whole_store(target: Target, client: Client, receipt_id: str) -> None:
    """Warn of the teams' deletions whose wait for a backup the receipt's scavenge will end."""
    if kept := await waiting_for_whole_store(target, client, receipt_id):
        note(
            f"warning: {kept}. This receipt covers the whole store, so its scavenge removes them: only"
            " events that are already in a backup can then be restored"
        )


async def waiting_for_whole_store(
    target: Target, client: Client, receipt_id: str, *, will_erase: bool = False
) -> str | None:
    """Describes those deletions. None unless a receipt without prefixes covers all teams of a cluster with
    namespaces."""
    view = await client.cluster()
    if not (namespaces := namespaces_in(view)):
        return None
    receipt = await read_patiently(client, ReadReceipt(receipt_id))
    if receipt.namespaces or ReceiptId.parse(receipt.receipt_id).alias:
        return None
    if not (will_erase or any(copy.next_step == START for copy in receipt.copies)):
        return ""
    return (await waiting_deletions(target, ClusterStatus.read(view))).describe(namespaces)
