"""`allsource receipt`, and the wait of `erase --wait`: completes erasures, and says which copies remain."""

import asyncio
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from allsource.cli.by_namespace import namespace_of, prefixes_of
from allsource.cli.deletion.next_steps import Options, connection_options, for_store
from allsource.cli.deletion.outside import NamedCopies
from allsource.cli.deletion.reading import read_patiently
from allsource.cli.deletion.scope import warn_of_whole_store
from allsource.cli.loop import run_loop
from allsource.cli.options import json_option
from allsource.cli.output import echo_json, note, say, to_type
from allsource.cli.targets import Target, target_options
from allsource.client import DataCopy, ErasureReceipt
from allsource.cluster.protocol.requests import ReadReceipt
from allsource.storage.model.deletion.erasure_receipt import START, ReceiptId, namespaces_text, receipt_json
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    InvalidRequest,
)
from allsource.storage.model.printable import pluralize
from allsource.storage.model.stream_names.namespaces import Namespace

POLL_S = 0.25
PROGRESS_S = 2.0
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
@click.option(
    "--namespace",
    "names",
    multiple=True,
    metavar="NAME",
    help="Cover only this namespace, as the receipt of one of its users does; repeatable.",
)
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
    names: tuple[str, ...],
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
    selected = [namespace_of(target, name) for name in dict.fromkeys(names)]
    named = NamedCopies(backups, exports)
    if not (selected or target.database):
        run_loop(_warn_of_whole_store(target, request.receipt_id))
    return give_receipt(target, named, request, echo_json if as_json else None, selected)


async def _warn_of_whole_store(target: Target, receipt_id: str) -> None:
    async with target.connect() as client:
        await warn_of_whole_store(target, client, receipt_id)


def give_receipt(
    target: Target,
    named: NamedCopies,
    request: ReadReceipt,
    show_json: Callable[[Any], None] | None,
    namespaces: Sequence[Namespace],
) -> int:
    """Wait for a receipt, and print it as text or pass it to `show_json`. Returns the exit status."""
    store = connection_options(click.get_current_context().params)
    request = request._replace(prefixes=prefixes_of(namespaces))
    store += [("--namespace", each.name) for each in namespaces]  # or a step would scavenge the whole store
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
                current = await read_patiently(client, request._replace(receipt_id=poll.receipt_id))
                poll = ReadReceipt(current.receipt_id, prefixes=request.prefixes)
                while any(copy.is_in_progress for copy in current.copies):
                    progress.show(current.copies)
                    await asyncio.sleep(POLL_S)
                    current = await read_patiently(client, poll)
                if not any(copy.next_step == START for copy in current.copies if copy.kind in _OWN_FILES):
                    break
            return await named.added_to(current, client)
        except (AllsourceError, asyncio.CancelledError) as error:
            again = for_store(_again(poll.receipt_id, named), store)
            if isinstance(error, InvalidRequest | AccessDenied):  # a repetition would fail too
                raise
            note(f"allsource: what was erased stays erased, but has no receipt yet; run {again}")
            raise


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
