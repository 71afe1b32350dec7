"""The option `--namespace`, and the warning about a `--prefix` that misses streams of its namespace.

Both learn the namespaces from the cluster's status, which shows a user those that its grants concern.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import click

from allsource.cli.loop import run_loop
from allsource.cli.output import note
from allsource.cli.targets import Target
from allsource.client import AccessDenied, Client, NotFound
from allsource.storage.model.printable import printable
from allsource.storage.model.stream_names.namespaces import Namespace
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

type FindStreams = Callable[[Client, tuple[str, ...]], Awaitable[Iterable[str]]]
"""Finds streams with these prefixes that a command would select."""

NAMES_SHOWN = 20
_PAGE = 1000


def namespace_option(text: str) -> Callable[[Any], Any]:
    """`--namespace`, with this help."""

    def once(context: click.Context, option: click.Parameter, names: Sequence[str]) -> str | None:
        if len(names) > 1:  # click would silently use the last
            raise click.UsageError("--namespace can be given only once")
        return names[0] if names else None

    return click.option("--namespace", metavar="NAME", multiple=True, callback=once, help=text)


def namespaces_in(view: Mapping[str, Any]) -> list[Namespace]:
    """The namespaces in a cluster's status."""
    listed = view.get("namespaces", ())
    return [Namespace(each["name"], tuple(each["prefixes"]), each["quota_bytes"]) for each in listed]


def namespace_of(target: Target, name: str) -> Namespace:
    """The value of `--namespace`, as a node knows it. Raises `NotFound` if it does not."""
    if target.database:
        raise click.UsageError(f"a {target.kind} has no namespaces; select its streams with --prefix")

    async def ask() -> list[Namespace]:
        async with target.connect() as client:
            return namespaces_in(await client.cluster())

    known = {each.name: each for each in run_loop(ask())}
    if name not in known:
        raise NotFound(
            f"the cluster has no namespace {name!r}; this user sees {', '.join(known) or 'none'}"
        )
    return known[name]


def prefixes_of(namespaces: Iterable[Namespace]) -> tuple[str, ...]:
    """The prefixes of all their streams."""
    return tuple(prefix for each in namespaces for prefix in each.stream_prefixes)


def with_prefixes(namespaces: Iterable[Namespace], prefixes: Sequence[str]) -> Namespace | None:
    """The namespace whose streams have exactly these prefixes."""
    return next((each for each in namespaces if set(each.stream_prefixes) == set(prefixes)), None)


def check_within(namespace: Namespace | None, name: str | None) -> None:
    """Raise `UsageError` if a stream or a prefix is given, and reaches outside the namespace."""
    if namespace and name is not None and not name.startswith(namespace.stream_prefixes):
        raise click.UsageError(
            f"{name!r} is not within the namespace {namespace.name}, whose names begin with"
            f" {' or '.join(namespace.name_prefixes)}"
        )


def missed_prefixes(namespace: Namespace, given: tuple[str, ...]) -> tuple[str, ...]:
    """What the `given` prefixes may be meant to select in a namespace, and do not.

    `shop-` stands for the whole namespace. `shop-eu-` stands for a part of it, which also has `{shop-eu-`
    and `schedule-shop-eu-`.
    """

    def meant() -> Iterator[str]:
        for prefix in given:
            bare = prefix.removeprefix("{")
            if any(own.startswith(bare) for own in namespace.prefixes):
                yield from namespace.stream_prefixes
            elif bare.startswith(namespace.prefixes) and not {"{", "}"} & set(bare):
                yield from namespace._replace(prefixes=(bare,)).stream_prefixes

    return tuple(prefix for prefix in dict.fromkeys(meant()) if not prefix.startswith(given))


async def live_streams(client: Client, prefixes: tuple[str, ...]) -> set[str]:
    """The first streams with each prefix, and those with pending timers. Raises `AccessDenied` unless the
    user may read all."""
    names = set[str]()
    for prefix in prefixes:
        names.update(
            each.stream for each in await client.list_streams(prefix=prefix, limit=_PAGE, complete=True)
        )
    return names | {each.stream async for each in client.scan_timers() if each.stream.startswith(prefixes)}


async def warn_of_left_out(
    client: Client, given: tuple[str, ...], find: FindStreams = live_streams
) -> list[str]:
    """Name the streams that these prefixes miss in their namespaces, and return the names shown. A
    snapshot does not count, because it follows its stream."""
    shown: list[str] = []
    for namespace in namespaces_in(await client.cluster()) if given else ():
        if not (missed := missed_prefixes(namespace, given)):
            continue
        try:
            found = await find(client, missed)
        except AccessDenied:
            which = f"any that begin with {' or '.join(missed)}, which this user may not list"
        else:
            names = sorted(
                each for each in found if not (each.startswith(given) or is_snapshot_stream(each))
            )
            which = listed(names)
            shown += names[:NAMES_SHOWN]
        if which:
            note(
                f"warning: the prefix leaves out streams of the namespace {namespace.name}: {which}. To"
                f" select all its streams, pass --namespace {namespace.name} in place of --prefix"
            )
    return shown


def listed(names: Sequence[str]) -> str:
    """The first names, for a message."""
    return printable(", ".join(names[:NAMES_SHOWN])) + ", and more" * (len(names) > NAMES_SHOWN)
