"""The groups that can have read a namespace's streams, for its receipts and undeletes (rules 151, 162)."""

import asyncio

from allsource.cluster.protocol.group_reads import GroupReads
from allsource.cluster.protocol.requests import HiddenGroup, HiddenGroups
from allsource.common.receipts.read_models import Audience, groups_for
from allsource.node.admission.users import User, Users
from allsource.storage.groups.group_records import read_definition
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.stream_names.group_filter import EVERYTHING
from allsource.storage.model.stream_names.groups import mark_of_group


def audience_of(user: User, scope: ErasureScope, users: Users) -> Audience:
    """Which groups concern the scope, and which of them the user may not know by name."""
    readers = [each.rights.consume for each in users if scope.overlaps(each.rights.read_streams.beginnings)]

    def is_foreign(group: str) -> bool:
        owner = users.namespaces.owning(group)
        return not (owner is None or owner.name in scope.namespaces)

    def is_hidden(group: str) -> bool:
        return user.is_in_namespace and is_foreign(group) and not user.rights.consume.covers(group)

    return Audience(
        scope,
        is_hidden,
        lambda group: not is_foreign(group) or any(each.covers(group) for each in readers),
    )


async def hidden_groups(store: GroupReads, user: User, users: Users) -> HiddenGroups:
    """The groups that the user may not see, and that can have read a stream to which it may append."""
    names, streams = [each.name for each in user.namespaces("append")], user.rights.append_streams
    scope = ErasureScope(tuple(sorted(names)), tuple(sorted(streams.whole)), streams.beginnings)
    audience, found = audience_of(user, scope, users), []
    for group in await groups_for(store, audience):
        if not user.rights.consume.covers(group):
            wanted = (await read_definition(store, group)).filter or EVERYTHING
            prefixes = tuple(
                each for each in wanted.prefixes or (wanted.prefix,) if scope.overlaps((each,))
            )
            reads = [store.read_mark(p, mark_of_group(group)) for p in range(store.partition_count)]
            positions = tuple(mark.position for mark in await asyncio.gather(*reads))
            name = "" if audience.is_foreign(group) else group
            found.append(HiddenGroup(name, prefixes, wanted.types, wanted.not_types, positions))
    return HiddenGroups(tuple(found))
