"""What a cluster stores under a namespace's prefixes: `namespaces add` must not hand it over unasked, and
`namespaces remove` names it or erases it."""

import asyncio
from typing import NamedTuple

import click

from allsource.cli.by_namespace import listed, live_streams, namespace_of
from allsource.cli.deletion.outside import NamedCopies
from allsource.cli.deletion.receipt import give_receipt
from allsource.cli.deletion.remove import RemovalCommand, remove_streams
from allsource.cli.deletion.scope import ErasureReceiptScope
from allsource.cli.loop import run_loop
from allsource.cli.options import confirm
from allsource.cli.output import note
from allsource.cli.targets import connect, find_target, name_store
from allsource.cli.users.place import UsersPlace
from allsource.client import AllsourceError, Client
from allsource.client.group_names import group_names
from allsource.cluster.protocol.requests import ReadReceipt
from allsource.storage.model.printable import printable
from allsource.storage.model.stream_names.namespaces import Namespace
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

_CONNECT_S, _TIMEOUT_S = 3.0, 10.0


class Contents(NamedTuple):
    """Sorted names. Of many streams, only the first are listed."""

    streams: list[str]
    """Those with events or pending timers."""
    groups: list[str]
    policies: list[str]
    """The prefixes of the retention policies."""

    def __str__(self) -> str:
        kinds = "streams", "groups", "retention policies for"
        return "".join(
            f"\n  {kind} {listed(names)}" for kind, names in zip(kinds, self, strict=True) if names
        )


async def _contents(client: Client, namespace: Namespace) -> Contents:
    prefixes = namespace.stream_prefixes
    return Contents(
        sorted(name for name in await live_streams(client, prefixes) if not is_snapshot_stream(name)),
        [name for name in await group_names(client) if name.startswith(namespace.name_prefixes)],
        sorted(each.prefix for each in await client.retention() if each.prefix.startswith(prefixes)),
    )


async def _is_listening(host: str, port: int) -> bool:
    try:
        async with asyncio.timeout(_CONNECT_S):
            _, writer = await asyncio.open_connection(host, port)
    except OSError:
        return False
    writer.close()
    return True


def _read(place: UsersPlace, namespace: Namespace) -> Contents | None:
    """None if no node is running, or none is to be asked. It prefers the config file's client secret,
    because an operator's token may lack the role `read`."""
    settings = None if place.files is None or place.is_file_only else place.files.settings

    async def read() -> Contents | None:
        if settings is None:
            if place.target is None:
                return None
            async with place.target.connect() as client:
                return await _contents(client, namespace)
        # A client would keep trying a stopped cluster until its timeout.
        if not any(await asyncio.gather(*[_is_listening(node.host, node.port) for node in settings.nodes])):
            return None
        async with connect(settings) as client:
            return await _contents(client, namespace)

    return run_loop(read())


def check_unused(place: UsersPlace, namespace: Namespace) -> None:
    """Raise `ClickException` if a running cluster may store something under these prefixes."""
    prefixes = " or ".join(namespace.prefixes)
    adopt = f"To give them to the namespace {namespace.name}, pass --adopt"
    try:
        contents = _read(place, namespace)
    except AllsourceError as error:
        raise click.ClickException(
            f"nothing was changed, because it is unknown whether names begin with {prefixes}:"
            f" {error.message}. {adopt} [{error.code}]"
        ) from None
    if contents is None:
        note(f"No node is running. Any stored names that begin with {prefixes} go to {namespace.name}.")
    elif any(contents):
        raise click.ClickException(
            f"nothing was changed, because names begin with {prefixes} already:{contents}\n{adopt}. If"
            " they are an earlier team's, choose another prefix, or adopt them and run"
            " `allsource namespaces remove --erase`"
        )


def note_what_stays(place: UsersPlace, namespace: Namespace) -> None:
    """Say what is stored under prefixes that a namespace gives up."""
    try:
        contents, reason = _read(place, namespace), "no node is running"
    except AllsourceError as error:
        contents, reason = None, error.message
    if contents is None:
        note(f"Any streams, groups and retention policies stay. They cannot be listed: {reason}")
    elif any(contents):
        note(f"These stay, in no namespace:{contents}")


def erase_contents(place: UsersPlace, name: str, *, dry_run: bool, yes: bool) -> None:
    """Show what a namespace has, ask, erase and delete it, and give the receipt. Raises `ClickException`
    unless nothing is left. It can be repeated."""
    file = place.files.cluster if place.files else None
    name_store(target := place.target or find_target(file, (), None, _TIMEOUT_S))
    namespace = namespace_of(target, name)

    async def read() -> Contents:
        async with target.connect() as client:
            return await _contents(client, namespace)

    async def remove_groups_and_policies() -> None:
        async with target.connect() as client:
            for group in map(client.group, contents.groups):
                if await group.has_table():
                    note(f"warning: read model {printable(group.name)} keeps its table; drop it")
                await group.delete()
            if contents.policies:
                policies = await client.retention()
                kept = [each for each in policies if each.prefix not in contents.policies]
                await client.set_retention(kept, replacing=policies)

    contents = run_loop(read())
    deleted = f", and these deleted:{contents}" if any(contents) else ""
    note(f"All events of the namespace {name} will be erased{deleted}")
    if dry_run:
        return
    scope = ErasureReceiptScope(target, namespace)
    if not yes:
        confirm("This cannot be undone. Proceed?")
    stays = f"the namespace {name} is not removed, because"
    for removal in (RemovalCommand("erase"), RemovalCommand("delete")):
        if remove_streams(removal, target=target, namespace=namespace, yes=True):
            raise click.ClickException(
                f"{stays} its streams have changed. Stop their writers, and repeat this"
            )
    run_loop(remove_groups_and_policies())
    if give_receipt(target, NamedCopies((), ()), ReadReceipt(starts=True), None, scope.namespaces):
        raise click.ClickException(f"{stays} its receipt is incomplete. Take the steps, and repeat this")
