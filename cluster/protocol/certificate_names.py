"""Whom a certificate names: a node or a user of a cluster, in a URI among its subject's alternative names
(RFC 5280 §4.2.1.6).

`allsource://CLUSTER_NAME/node/ID` or `allsource://CLUSTER_NAME/user/NAME`. Host names are not enough for
nodes: several may be on one host, and an address can be given to another machine.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Literal, NamedTuple

Kind = Literal["node", "user"]

_NAME = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}"
_URI = re.compile(rf"allsource://({_NAME})/(node|user)/({_NAME})", re.ASCII)


class Certified(NamedTuple):
    """A node or a user of a cluster, as a certificate names it."""

    cluster_name: str
    kind: Kind
    name: str

    @property
    def uri(self) -> str:
        """As it stands in the certificate."""
        return f"allsource://{self.cluster_name}/{self.kind}/{self.name}"


def read_certified(uri: str) -> Certified | None:
    """The node or user that a URI names; None if it is another kind of URI."""
    found = _URI.fullmatch(uri)
    if found is None:
        return None
    return Certified(found[1], "node" if found[2] == "node" else "user", found[3])


class Shown(NamedTuple):
    """Whom a connection's certificate names in one cluster."""

    nodes: frozenset[str] = frozenset()
    users: frozenset[str] = frozenset()

    @property
    def user(self) -> str:
        """The user whom it names; nobody if there are several, for nobody could tell who it is then."""
        return next(iter(self.users)) if len(self.users) == 1 else ""


def shown_in(uris: Iterable[str], cluster_name: str, *, for_nodes: bool, for_users: bool) -> Shown:
    """What the URIs of a certificate are worth: names of other clusters nothing, nor names of a kind for
    which the authority is not trusted."""
    found = [one for uri in uris if (one := read_certified(uri)) and one.cluster_name == cluster_name]
    return Shown(
        frozenset(one.name for one in found if for_nodes and one.kind == "node"),
        frozenset(one.name for one in found if for_users and one.kind == "user"),
    )
