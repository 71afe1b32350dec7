"""The version of allsource.

The wheel's metadata is built from this constant. The code does not read that metadata back, because an
editable install keeps the metadata of the day on which it was made. Change the version with
`scripts/set-version`, which also updates the manifests in `deploy/`.
"""

import re

VERSION = "0.14.0"

PREVIOUS_RELEASE = (0, 13)
"""The oldest release whose nodes this version works with."""


def release_of(version: str | None) -> tuple[int, ...]:
    """The first two numbers of a version."""
    return tuple(int(number) for number in re.findall(r"[0-9]{1,9}", version or "")[:2])


def is_too_old(version: str | None) -> bool:
    """Whether a node that reports this version, or none, is older than the previous release."""
    return release_of(version) < PREVIOUS_RELEASE


def too_old(node: str, version: str | None) -> str:
    """Why this version does not work with a node, and what to do."""
    previous = "{}.{}".format(*PREVIOUS_RELEASE)
    return (
        f"node {node} runs allsource {version or f'older than {previous}'}, and {VERSION} works only with"
        f" {previous} or later. Upgrade that node. If most nodes are as old, upgrade them to {previous}"
        f" first, or stop all nodes and start them with {VERSION}"
    )
