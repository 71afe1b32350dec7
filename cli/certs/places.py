"""Locates a cluster's certificates and keys: the nodes' from `tls`, the CA keys in their own directory."""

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
"""Each side has its own CA."""


class Pair(NamedTuple):
    """A certificate and its private key."""

    cert: Path
    key: Path


@dataclass(frozen=True)
class TlsPaths:
    """The paths of one cluster's TLS files."""

    file: Path
    """The config file."""
    settings: Settings
    authorities: Path
    """The directory of the CA keys. Nodes do not need it."""
    unwritten: Mapping[str, str] = field(default_factory=dict)
    """The keys and paths that must still be added to the file's `tls` section."""

    @property
    def sides(self) -> list[Side]:
        """The sides that have a CA."""
        return ["nodes", "clients"] if self.settings.tls.ca else ["nodes"]

    def authority(self, side: Side) -> Path:
        """The file with the private key and certificate of this side's CA."""
        return self.authorities / f"{side}.key"

    def trusted(self, side: Side) -> list[Path]:
        """The files of trusted CAs for this side: one shared file, or one per node."""
        path = self.settings.tls.peer_ca if side == "nodes" else self.settings.tls.ca
        return list(dict.fromkeys(file_of(path, node.id) for node in self.settings.all_nodes))

    def pair(self, node_id: str) -> Pair:
        """The node's certificate and key."""
        tls = self.settings.tls
        return Pair(file_of(tls.cert, node_id), file_of(tls.key, node_id))

    def nodes(self, ids: Sequence[str]) -> list[NodeSettings]:
        """The nodes with these ids, or all. The id of a machine stands for all its nodes. Raises
        `UsageError` for an id that no node has."""
        settings = self.settings
        try:
            named = [node for name in ids for node in settings.nodes_of(name) or [settings.node(name)]]
        except LookupError as error:
            raise click.UsageError(str(error)) from None
        return list(dict.fromkeys(named or settings.all_nodes))

    def require_distinct(self) -> None:
        """Raise `UsageError` if the settings use one path for files that must be separate."""
        tls = self.settings.tls
        for key, path in (("cert", tls.cert), ("key", tls.key)):
            if len(self.settings.all_nodes) > 1 and NODE_IN_PATH not in path:
                raise click.UsageError(
                    f"{self.file} names one file for all nodes (tls.{key}: {path}), but each node needs"
                    f" its own. Put {NODE_IN_PATH} in the path as a placeholder for the node's id"
                )
        if tls.ca == tls.peer_ca:
            raise click.UsageError(
                f"{self.file} names the same file as tls.ca and tls.peer_ca, so the clients' CA could sign"
                " node certificates; use two files"
            )


def places_of(file: Path, authorities: Path | None = None) -> TlsPaths:
    """The paths in a config file. Raises `UsageError` if it has no `tls` section."""
    settings = load_unfinished(file)
    if not settings.tls.is_on:
        raise click.UsageError(
            f"{file} has no `tls` section, so its nodes use no certificates;"
            f" `{to_type('certs', 'init', file)}` creates them and prints the section to add"
        )
    return TlsPaths(file, settings, authorities or _authorities(file, settings))


def proposed_places(file: Path, authorities: Path | None = None) -> TlsPaths:
    """The paths in a config file, or proposed ones (see `unwritten`) if it has no `tls` section."""
    settings = load_unfinished(file)
    unwritten = {} if settings.tls.is_on else _proposed(settings.cluster_name)
    if unwritten:
        folder = _folder(file)
        tls = TlsSettings(**{key: str(folder / path) for key, path in unwritten.items()})
        settings = replace(settings, tls=tls)
    return TlsPaths(file, settings, authorities or _authorities(file, settings), unwritten)


def _proposed(cluster_name: str) -> dict[str, str]:
    """Default paths, relative to the config file."""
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
    """The directory that relative paths in the config file are resolved against."""
    return Path(os.path.abspath(file)).parent
