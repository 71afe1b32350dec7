"""Which streams a consumer group can hold back (rule 148)."""

from allsource.node.admission.users import Users
from allsource.storage.model.stream_names.namespaces import Namespaces, overlap
from allsource.storage.upkeep.holders import Holder


def default_prefixes(users: Users, group: str) -> tuple[str, ...]:
    """The streams that a group without a filter can follow: all, unless it belongs to a namespace, or only
    the users of namespaces run it. A user who may consume every group is an operator, whose grants say
    nothing about this one."""
    namespace = users.namespaces.owning(group)
    members = [u for u in users if u.rights.consume.covers(group) and not u.rights.consume.covers_all()]
    if namespace is None and not (members and all(user.is_in_namespace for user in members)):
        return ("",)
    readable = {prefix for user in members for prefix in user.rights.read_streams.beginnings}
    return tuple(sorted(readable.union(namespace.stream_prefixes if namespace else ())))


def may_hold(namespaces: Namespaces, holder: Holder, prefix: str) -> bool:
    """Whether it can hold back a stream with this prefix. A group may have parked events from before its
    filter, anywhere in its namespace."""
    namespace = namespaces.owning(holder.name)
    return namespace is None or any(
        overlap(prefix, each) for each in (*holder.within, *namespace.stream_prefixes)
    )
