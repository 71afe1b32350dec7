"""Finds the consumer groups that a caller may see.

A user who may not list all groups gets those that its grants name. The node finds them with the requests
that this user could send itself: a listing for each granted prefix, and a read for each granted name.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from allsource.cluster.protocol.listing import MergedStreams
from allsource.cluster.protocol.requests import ListStreams, StreamsPage
from allsource.node.admission.users import User
from allsource.node.http.groups.store import ServiceStore
from allsource.node.http.reads import STREAMS_MAX
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.groups import (
    NAME_BYTES_MAX,
    check_group,
    group_exists,
    group_of_stream,
    stream_of_group,
)
from allsource.storage.subscriptions.group_records import newest_type


async def list_groups(store: ServiceStore, user: User, prefix: str, after: str, limit: int) -> list[str]:
    """The first `limit` groups with this prefix that sort after `after`. Raises `AccessDenied` for a user
    who may see no group at all."""
    prefixes, granted = _sources(user, prefix)
    found: list[str] = []
    while True:
        wanted = limit - len(found)
        listed = [name for one in prefixes for name in await _listed(store, one, after, wanted)]
        names = sorted({*listed, *(name for name in granted if name > after)})[:wanted]
        types = await asyncio.gather(*[newest_type(store, name) for name in names])
        found += [name for name, newest in zip(names, types, strict=True) if group_exists(newest)]
        if len(names) < wanted or len(found) == limit:
            return found
        after = names[-1]


def _sources(user: User, prefix: str) -> tuple[list[str], list[str]]:
    """The prefixes to list, and the names to look up. A grant can also name marks that no group has."""
    consume = user.rights.consume
    if user.is_superuser or user.has("ops") or consume.covers_all(prefix) or consume.is_empty:
        prefixes = [prefix]
    else:
        prefixes = [one for one in consume.beginnings if one.startswith(prefix)]
    names = [one for one in consume.whole if one.startswith(prefix) and _is_name(one)]
    return [one for one in prefixes if "/" not in one], names


async def _listed(store: ServiceStore, prefix: str, after: str, limit: int) -> list[str]:
    """At least the first `limit` names that have a group's own stream, or all if there are fewer."""
    names: list[str] = []
    first = ListStreams(0, _bound(prefix), _bound(after), STREAMS_MAX, store.local)
    while True:
        merged = MergedStreams(first, range(store.partition_count))
        while questions := merged.questions():
            merged.answered(await asyncio.gather(*[store.ask(one, StreamsPage) for one in questions]))
        names += filter(_is_name, [group_of_stream(info.stream) for info in merged.streams])
        if len(names) >= limit or len(merged.streams) < first.limit:
            return names
        first = first._replace(after=merged.streams[-1].stream)


def _bound(text: str) -> str:
    """A prefix or bound of group names as one of streams. It is cut to fit, but stays longer than any
    group's name, so it selects the same groups."""
    return stream_of_group(text.encode()[: NAME_BYTES_MAX + 8].decode(errors="ignore"))


def _is_name(name: str) -> bool:
    with suppress(InvalidRequest):
        check_group(name)
        return True
    return False
