"""`allsource receipt`, and the wait of `erase --wait`: completes erasures, and says which copies remain."""

import asyncio
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from allsource.cli.by_namespace import namespace_of, namespace_option
from allsource.cli.deletion.next_steps import Options, connection_options, for_store
from allsource.cli.deletion.outside import NamedCopies
from allsource.cli.loop import run_loop
from allsource.cli.options import json_option
from allsource.cli.output import echo_json, note, say, to_type
from allsource.cli.targets import Target, target_options
from allsource.client import Client, DataCopy, ErasureReceipt
from allsource.client.client import read_receipt
from allsource.cluster.protocol.requests import ReadReceipt
from allsource.storage.model.deletion.erasure_receipt import START, ReceiptId, namespaces_text, receipt_json
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    InvalidRequest,
    Overloaded,
    Unavailable,
)
from allsource.storage.model.printable import pluralize
from allsource.storage.model.stream_names.namespaces import Namespace

POLL_S = 0.25
PROGRESS_S = 2.0
SILENCE_S = 15.0
"""How long the store may fail to give the receipt."""
ATTEMPTS = 3
"""A node that restarts, or a change of the cluster map, needs another scavenge. So does a poll that
reaches another node, which does not know that one is starting."""
_OWN_FILES = ("replicas", "database")


def copy_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """The options that name copies outside the store."""
    backups = click.option(
        "--backup",
        "backups",
        multiple=True,
        metavar="DEST",
        help="List this destination of backups in the receipt; repeatable.",
    )
    exports = click.option(
        "--export",
        "exports",
        multiple=True,
        metavar="FILE",
        type=click.Path(exists=True, path_type=Path),
        help="List this export in the receipt; repeatable. It needs the role `read`.",
    )
    return backups(exports(command))


@click.command()
@target_options
@click.argument("receipt_id", metavar="[ID]", required=False)
@namespace_option("Cover only this namespace, as the receipt of one of its users does.")
@copy_options
@click.option(
    "--destroyed",
    multiple=True,
    metavar="NAME",
    help="Record that a removed data directory, or a read model's copy of the data, no longer exists. A"
    " step of the receipt has the name; repeatable.",
)
@json_option()
def receipt(
    target: Target,
    receipt_id: str | None,
    *,
    namespace: str | None,
    backups: tuple[str, ...],
    exports: tuple[Path, ...],
    destroyed: tuple[str, ...],
    as_json: bool,
) -> int:
    """Complete erasures, and list the copies that remain.

    With the ID of an earlier receipt, it covers the same erasures and deletions, and otherwise all so far.
    Unless a scavenge has confirmed them, the command runs one, as `allsource scavenge` does. It waits for
    that, and for the read models that are running. It needs the role `delete`. For a namespace's user, it
    covers only the namespace.

    Each copy is clear, or has its next step. The exit status is 0 only if all are clear.
    """
    request = ReadReceipt("" if receipt_id is None else str(ReceiptId.parse(receipt_id)), True, destroyed)
    selected = None if namespace is None else namespace_of(target, namespace)
    return give_receipt(
        target, NamedCopies(backups, exports), request, echo_json if as_json else None, selected
    )


def give_receipt(
    target: Target,
    named: NamedCopies,
    request: ReadReceipt,
    show_json: Callable[[Any], None] | None,
    namespace: Namespace | None,
) -> int:
    """Wait for a receipt, and print it as text or pass it to `show_json`. Returns the exit status."""
    store = connection_options(click.get_current_context().params)
    if namespace is not None:
        request = request._replace(prefixes=namespace.stream_prefixes)
        store.append(("--namespace", namespace.name))  # or a step would scavenge the whole store
    final = run_loop(_complete(target, named, request, store))
    copies = [copy._replace(next_step=for_store(copy.next_step, store)) for copy in final.copies]
    final = final._replace(copies=tuple(copies))
    if show_json is not None:
        show_json(receipt_json(final))
    else:
        for line in _lines(final, for_store(_again(final.receipt_id, named), store)):
            say(line)
    return int(not final.is_complete)


async def _complete(
    target: Target, named: NamedCopies, request: ReadReceipt, store: Options
) -> ErasureReceipt:
    async with target.connect() as client:
        poll, progress = ReadReceipt(request.receipt_id), _Progress()
        try:
            for _ in range(ATTEMPTS):
                current = await _read_patiently(client, request._replace(receipt_id=poll.receipt_id))
                poll = ReadReceipt(current.receipt_id)
                while any(copy.is_in_progress for copy in current.copies):
                    progress.show(current.copies)
                    await asyncio.sleep(POLL_S)
                    current = await _read_patiently(client, poll)
                if not any(copy.next_step == START for copy in current.copies if copy.kind in _OWN_FILES):
                    break
            return await named.added_to(current, client)
        except (AllsourceError, asyncio.CancelledError) as error:
            again = for_store(_again(poll.receipt_id, named), store)
            if isinstance(error, InvalidRequest | AccessDenied):  # a repetition would fail too
                raise
            note(f"allsource: what was erased stays erased, but has no receipt yet; run {again}")
            raise


async def _read_patiently(client: Client, request: ReadReceipt) -> ErasureReceipt:
    """A failover must not end the wait."""
    deadline, is_reported = time.monotonic() + SILENCE_S, False
    while True:
        try:
            return await read_receipt(client, request)
        except (Unavailable, Overloaded) as error:
            if time.monotonic() > deadline:
                raise
            if not is_reported:
                note(f"waiting for the store: {error.message}")
            is_reported = True
            await asyncio.sleep(POLL_S)


class _Progress:
    """Shows what the command waits for. A node that has failed is reported at once."""

    def __init__(self) -> None:
        self._failed: set[DataCopy] = set()
        self._line, self._shown_at = "", time.monotonic()

    def show(self, copies: Sequence[DataCopy]) -> None:
        failed = {copy for copy in copies if copy.kind == "replicas" and copy.next_step}
        for copy in sorted(failed - self._failed):
            note(f"{copy.name} is not clear: {copy.problem}")
        self._failed = failed
        line = "; ".join(f"{copy.name}: {copy.problem}" for copy in copies if copy.is_in_progress)
        if line != self._line and time.monotonic() - self._shown_at >= PROGRESS_S:
            note(line)
            self._line, self._shown_at = line, time.monotonic()


def _again(receipt_id: str, named: NamedCopies) -> str:
    return f"`{to_type('receipt', *filter(None, [receipt_id]), *named.options())}`"


def _lines(final: ErasureReceipt, again: str) -> list[str]:
    until = receipt_json(final)["until"]
    covers = f"all that was erased or deleted up to {until}" if until else "nothing was erased or deleted"
    where = f", in {namespaces_text(final.namespaces)}" if final.namespaces else ""
    lines = [f"receipt {final.receipt_id}: {covers}{where}"]
    for copy in final.copies:
        title = f"{copy.kind.replace('_', ' ')} {'on ' * (copy.kind == 'replicas')}{copy.name}"
        title = title.replace("database the store in ", "the store in ")  # it is a directory
        if copy.is_clear:
            lines.append(f"  clear      {title}")
        else:
            lines.append(f"  NOT CLEAR  {title}: {copy.problem}")
            lines.append(f"             next: {copy.next_step or 'wait'}")
    lines += ["allsource cannot see:", *[f"  {kind}" for kind in final.unseen]]
    if remaining := sum(not copy.is_clear for copy in final.copies):
        copies = pluralize(remaining, "copy is", "copies are")
        return [*lines, f"{copies} not clear. After the steps, run {again}"]
    return [*lines, "all listed copies are clear"]
