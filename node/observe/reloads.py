"""Reports the files that a node reloads: a reload that has failed, and users that differ between nodes."""

import time
from collections.abc import Callable, Iterator, Mapping

from allsource.cluster.membership.status import ClusterWarning
from allsource.node.observe.prometheus import Sample

ROLLOUT_S = 120.0
"""How long the users may differ before `status --check` fails. Copying a new file takes time."""

USERS, CERTIFICATES = FILES = ("users", "certificates")


class Reloads:
    """The state of one node's users file and certificates."""

    def __init__(
        self,
        node_id: str,
        has_failed: Mapping[str, Callable[[], bool]],
        clock: Callable[[], float] = time.monotonic,
        has_ignored_entries: Callable[[], bool] = bool,
    ) -> None:
        self._has_ignored_entries = has_ignored_entries
        self._node_id = node_id
        self._clock = clock
        self._has_failed = has_failed
        """For each of `FILES` that the node has, returns whether its latest reload has failed."""
        self._sides: list[list[str]] = []
        """The nodes, grouped by their users."""
        self._differ_since: float | None = None

    def compare_users(self, digests: Mapping[str, int]) -> None:
        """Call this regularly with the `Users.digest` of each running node; 0 if it reports none."""
        sides: dict[int, list[str]] = {}
        for node, digest in digests.items():
            if digest:
                sides.setdefault(digest, []).append(node)
        self._sides = list(sides.values())
        if len(sides) < 2:
            self._differ_since = None
        elif self._differ_since is None:
            self._differ_since = self._clock()

    def warnings(self) -> Iterator[ClusterWarning]:
        """The warnings quote nothing from a file, so any user may see them."""
        for file in self._failed():
            yield ClusterWarning(
                kind="reload",
                message=f"{self._node_id} cannot reload its {file}, and still uses the previous ones",
                advice="Its log has the reason. Correct the file before the node restarts.",
                fails_check=file == USERS,  # a renewal passes through a key without its certificate
            )
        if self._has_ignored_entries():
            yield ClusterWarning(
                kind="reload",
                message=f"{self._node_id} has ignored outdated entries of its users file",
                advice="Its log names them. To change them, use `allsource users`, or edit a current file.",
            )
        if self._differ_since is not None:
            sides = "; another on ".join(map(", ".join, self._sides))
            yield ClusterWarning(
                kind="users",
                message=f"The nodes have different users: one version on {sides}",
                advice="Copy the current users file to every machine. A revoked token may still work.",
                fails_check=self._clock() - self._differ_since >= ROLLOUT_S,
            )

    def samples(self) -> Iterator[Sample]:
        """The metrics."""
        failed = self._failed()
        for file in FILES:
            yield "reload_failed", file in failed, file
        yield "users_differ", self._differ_since is not None

    def _failed(self) -> list[str]:
        return [file for file, has_failed in self._has_failed.items() if has_failed()]
