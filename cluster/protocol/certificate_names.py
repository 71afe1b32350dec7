"""The node or user identity in a certificate: a URI among its subject alternative names (RFC 5280
§4.2.1.6).

The URI is `allsource://CLUSTER_NAME/node/ID` or `allsource://CLUSTER_NAME/user/NAME`. Host names cannot
identify nodes: several nodes may share a host, and an address can move to another machine.
"""

import re
from collections.abc import Iterable
from typing import Literal, NamedTuple

Kind = Literal["node", "user"]

_NAME = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}"
_URI = re.compile(rf"allsource://({_NAME})/(node|user)/({_NAME})", re.ASCII)


class CertificateSubject(NamedTuple):
    """A node or a user of a cluster, as a certificate names it."""

    cluster_name: str
    kind: Kind
    name: str

    @property
    def uri(self) -> str:
        """The URI in the certificate."""
        return f"allsource://{self.cluster_name}/{self.kind}/{self.name}"


def read_certified(uri: str) -> CertificateSubject | None:
    """The node or user that a URI names; None if it is another kind of URI."""
    match = _URI.fullmatch(uri)
    if match is None:
        return None
    return CertificateSubject(match[1], "node" if match[2] == "node" else "user", match[3])


class ProvenIdentities(NamedTuple):
    """The identities that a connection's certificate proves in one cluster."""

    nodes: frozenset[str] = frozenset()
    users: frozenset[str] = frozenset()

    @property
    def user(self) -> str:
        """The user that the certificate names; empty if it names none, or is ambiguous because it names
        several."""
        return next(iter(self.users)) if len(self.users) == 1 else ""


def shown_in(
    uris: Iterable[str], cluster_name: str, *, for_nodes: bool, for_users: bool
) -> ProvenIdentities:
    """The identities among a certificate's URIs, ignoring other clusters and the kinds of identity for
    which its CA is not trusted."""
    subjects = [
        subject for uri in uris if (subject := read_certified(uri)) and subject.cluster_name == cluster_name
    ]
    return ProvenIdentities(
        frozenset(subject.name for subject in subjects if for_nodes and subject.kind == "node"),
        frozenset(subject.name for subject in subjects if for_users and subject.kind == "user"),
    )
