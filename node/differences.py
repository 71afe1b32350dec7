"""Finds the versions and the settings that differ between nodes, from their handshakes. Pure."""

from collections.abc import Iterator, Mapping

from allsource.cluster.membership.status import ClusterWarning
from allsource.cluster.protocol.handshake_frames import Profile


def differences(profiles: Mapping[str, Profile]) -> Iterator[ClusterWarning]:
    """The warnings for these nodes. A setting is compared among the nodes that report it."""
    if versions := _unless_equal({node: profile.version for node, profile in profiles.items()}):
        yield ClusterWarning(
            kind="versions",
            message=f"The nodes run different versions: {versions}",
            advice="Finish the rolling upgrade.",
        )
    for key in sorted({key for profile in profiles.values() for key in profile.settings}):
        reported = {node: one.settings[key] for node, one in profiles.items() if key in one.settings}
        if values := _unless_equal(reported):
            yield ClusterWarning(
                kind="settings",
                message=f"The nodes differ in {key}: {values}",
                advice="Set the same value for every node, and restart the nodes that had another.",
            )


def _unless_equal(values: Mapping[str, str]) -> str:
    """Each value with its nodes, as in `1MiB on n1, n2; 4MiB on n3`. Empty if there is only one value."""
    nodes: dict[str, list[str]] = {}
    for node, value in values.items():
        nodes.setdefault(value, []).append(node)
    if len(nodes) < 2:
        return ""
    return "; ".join(f"{value} on {', '.join(names)}" for value, names in nodes.items())
