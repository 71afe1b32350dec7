"""The quotas of namespaces, for the commands that must not stop halfway."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from allsource.storage.model.stream_names.namespaces import Namespace


class Quota(NamedTuple):
    """How many more bytes a namespace takes."""

    namespace: Namespace
    free_bytes: int
    may_be_held: bool = False
    """Whether too much would wait for a backup if the command replaced the live events (rule 160)."""

    def covers(self, stream: str) -> bool:
        return stream.startswith(self.namespace.stream_prefixes)

    def shortage(self, size: int) -> str:
        """Why the namespace may not take this many bytes; empty if it does."""
        if size and self.may_be_held:
            return (
                f"the namespace {self.namespace.name} has too much removed data waiting for a backup or a"
                " scavenge: take a backup, or have the quota raised"
            )
        if size <= self.free_bytes:
            return ""
        return (
            f"the namespace {self.namespace.name} has {self.free_bytes:,} bytes of its quota left, and may"
            f" need {size:,}: have the quota raised"
        )


def quotas_in(view: Mapping[str, Any]) -> list[Quota]:
    """The quotas in a cluster's status."""
    return [
        Quota(
            Namespace(each["name"], tuple(each["prefixes"])),
            max(0, quota - each["size_bytes"]),
            _may_be_held(each),
        )
        for each in view.get("namespaces", ())
        if (quota := each["quota_bytes"]) is not None
    ]


def _may_be_held(namespace: Mapping[str, Any]) -> bool:
    most: int | None = namespace.get("waiting_bytes_max")  # a node of 0.13 has none
    return most is not None and namespace["waiting_bytes"] + namespace["size_bytes"] > most
