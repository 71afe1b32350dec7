"""Where certificates and keys are: those of nodes where `tls` says, those that sign in a place apart."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal, NamedTuple

import click

from allsource.cli.output import to_type
from allsource.config.load import load_unfinished
from allsource.config.schema import NodeSettings, Settings, TlsSettings
from allsource.config.values import NODE_IN_PATH, file_of

Side = Literal["nodes", "clients"]
"""Each has an authority of its own."""


class Pair(NamedTuple):
    """A certificate and its private key."""

    cert: Path
    key: Path


@dataclass(frozen=True)
class Places:
    """The files of one cluster."""

    file: Path
    """Its configuration."""
    settings: Settings
    authorities: Path
    """The directory of those who sign. No node needs it."""
    unwritten: Mapping[str, str] = field(default_factory=dict)
    """What the section `tls` of the file has yet to say: keys and paths."""

    @property
    def sides(self) -> list[Side]:
        """For whom there are authorities."""
        return ["nodes", "clients"] if self.settings.tls.ca else ["nodes"]

    def authority(self, side: Side) -> Path:
        """The file of the authority that signs for this side: its private key and its certificate."""
        return self.authorities / f"{side}.key"

    def trusted(self, side: Side) -> list[Path]:
        """The files that say which authorities are trusted for this side: one, or one for each node."""
        path = self.settings.tls.peer_ca if side == "nodes" else self.settings.tls.ca
        return list(dict.fromkeys(file_of(path, node.id) for node in self.settings.nodes))

    def pair(self, node_id: str) -> Pair:
        """What this node shows."""
        tls = self.settings.tls
        return Pair(file_of(tls.cert, node_id), file_of(tls.key, node_id))

    def nodes(self, ids: Sequence[str]) -> list[NodeSettings]:
        """The nodes with these ids, or all. Raises `UsageError` for an id that no node has."""
        try:
            return [self.settings.node(one) for one in ids] or list(self.settings.nodes)
        except LookupError as error:
            raise click.UsageError(str(error)) from None

    def require_apart(self) -> None:
        """Raise `UsageError` if one file is to hold what has to be in several."""
        tls = self.settings.tls
        for key, path in (("cert", tls.cert), ("key", tls.key)):
            if len(self.settings.nodes) > 1 and NODE_IN_PATH not in path:
                raise click.UsageError(
                    f"{self.file} names one file for all nodes (tls.{key}: {path}), but each node needs"
                    f" its own. Put {NODE_IN_PATH} in the path as a placeholder for the node's id"
                )
        if tls.ca == tls.peer_ca:
            raise click.UsageError(
                f"{self.file} names the same file as tls.ca and tls.peer_ca, so the clients' CA could sign"
                " node certificates; use two files"
            )


def places_of(file: Path, authorities: Path | None = None) -> Places:
    """The places that a cluster's file names; raises `UsageError` if it names none."""
    settings = load_unfinished(file)
    if not settings.tls.is_on:
        raise click.UsageError(
            f"{file} has no `tls` section, so its nodes use no certificates;"
            f" `{to_type('certs', 'init', file)}` creates them and prints the section to add"
        )
    return Places(file, settings, authorities or _authorities(file, settings))


def places_to_be(file: Path, authorities: Path | None = None) -> Places:
    """The places that a cluster's file names, or (`unwritten`) should name."""
    settings = load_unfinished(file)
    unwritten = {} if settings.tls.is_on else _proposed(settings.cluster_name)
    if unwritten:
        folder = _folder(file)
        tls = TlsSettings(**{key: str(folder / path) for key, path in unwritten.items()})
        settings = replace(settings, tls=tls)
    return Places(file, settings, authorities or _authorities(file, settings), unwritten)


def _proposed(cluster_name: str) -> dict[str, str]:
    """Places beside a cluster's file."""
    folder = f"certs/{cluster_name}"
    return {
        "cert": f"{folder}/{NODE_IN_PATH}.pem",
        "key": f"{folder}/{NODE_IN_PATH}.key",
        "peer_ca": f"{folder}/nodes-ca.pem",
        "ca": f"{folder}/clients-ca.pem",
    }


def _authorities(file: Path, settings: Settings) -> Path:
    return _folder(file) / "authority" / settings.cluster_name


def _folder(file: Path) -> Path:
    """Where relative paths in a cluster's file begin."""
    return Path(os.path.abspath(file)).parent
