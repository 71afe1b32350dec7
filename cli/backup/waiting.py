"""Asks the nodes how old the newest backup is, and which deletions wait for the next (rule 117)."""

import asyncio
import re
from collections import Counter
from collections.abc import Iterable
from typing import Any, NamedTuple

from allsource.cli.admin import AdminClient, AdminError
from allsource.cli.control.status import ClusterStatus
from allsource.cli.targets import Target
from allsource.cluster.membership.liveness import DOWN
from allsource.storage.model.deletion.erasure_receipt import namespaces_text
from allsource.storage.model.printable import pluralize
from allsource.storage.model.stream_names.namespaces import Namespace, Namespaces

_AGE_METRIC = re.compile(rb"^allsource_backup_age_seconds(?:\{.*\})? ([0-9][0-9.e+-]*)$", re.MULTILINE)
"""Does not match NaN, which means that the node knows of no backup."""


class Waiting(NamedTuple):
    """The deletions whose events some node keeps for the next backup."""

    total: int
    deletions: list[dict[str, Any]]
    """Details of the most recent ones, in the order of time."""
    is_complete: bool
    """Whether `total` is exact, and not only a lower bound."""
    failures: dict[str, str]
    """By node, why it has not said which deletions it keeps."""

    def describe(self, namespaces: Iterable[Namespace] = ()) -> str:
        """What the nodes keep, and why that is uncertain; empty if they certainly keep nothing. It names
        those of the `namespaces` that have one of the most recent deletions."""
        if self.is_complete and not self.total:
            return ""
        number = pluralize(self.total, "deletion")
        owners = map(Namespaces(namespaces).owning, (each["stream"] for each in self.deletions))
        names = tuple(sorted({each.name for each in owners if each}))
        whose = f", including those in {namespaces_text(names)}" if names else ""
        if self.is_complete:
            return f"the nodes keep the events of {number} for the next backup{whose}"
        kept = f"keep the events of at least {number}" if self.total else "may keep deleted events"
        why = (
            f"{', '.join(self.failures)} did not report them"
            if self.failures
            else "the nodes could not count all of them"
        )
        return f"the nodes {kept} for the next backup ({why}){whose}"


async def newest_backup_age(target: Target, cluster: ClusterStatus) -> tuple[float | None, dict[str, str]]:
    """The age of the newest backup in seconds, if any, and the errors by node. The lowest reported age
    counts, because a node may not have learned of the newest backup yet."""
    ages: list[float] = []
    failures: dict[str, str] = {}

    async def ask(node: str, address: str) -> None:
        try:
            ages.extend(map(float, _AGE_METRIC.findall(await admin.request("GET", address, "/metrics"))))
        except AdminError as error:
            failures[node] = error.message

    async with AdminClient(target.web, target.timeout_s, cluster) as admin:
        await asyncio.gather(*(ask(node.id, node.http_address) for node in cluster.nodes))
    return min(ages, default=None), dict(sorted(failures.items()))


async def _takes_no_backups(target: Target, cluster: ClusterStatus) -> bool:
    """Whether some node responds, and none knows of a backup."""
    age_s, failures = await newest_backup_age(target, cluster)
    return age_s is None and len(failures) < len(cluster.nodes)


async def waiting_deletions(target: Target, cluster: ClusterStatus) -> Waiting:
    """Merge the reports of the nodes that are not down. A deletion on several replicas counts once."""
    reports: list[dict[str, Any]] = []
    failures: dict[str, str] = {}

    async def ask(node: str, address: str) -> None:
        try:
            reports.append(await admin.request_json("GET", address, "/v1/backup/deletions"))
        except AdminError as error:
            failures[node] = error.message

    async with AdminClient(target.web, target.timeout_s, cluster) as admin:
        await asyncio.gather(*(ask(n.id, n.http_address) for n in cluster.nodes if n.state != DOWN))
    counts, listed = Counter[int](), dict[tuple[str, int, int], dict[str, Any]]()
    for report in reports:
        # Each partition gets the highest count among its replicas.
        counts |= Counter(dict(enumerate(report["counts"])))
        for each in report["deletions"]:
            key = each["deleted_at"], each["partition"], each["number"]
            # `until` is when a replica stops keeping the events. The latest time counts.
            listed[key] = max(each, listed.get(key, each), key=lambda one: one["until"])
    # A missing report does not matter in a cluster without backups, where no deletion waits.
    is_complete = all(report["is_complete"] for report in reports) and (
        not failures or await _takes_no_backups(target, cluster)
    )
    deletions = [listed[key] for key in sorted(listed)]
    return Waiting(counts.total(), deletions, is_complete, dict(sorted(failures.items())))
