"""The settings of `allsource serve`: those of a node that concern its HTTP port.

Their file has the syntax of a cluster's, and no `nodes`. A key that only a node applies is an error.
"""

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from allsource.config.document import (
    ConfigFault,
    Fault,
    Keys,
    invisible_characters,
    read_document,
    read_mapping,
    read_text,
)
from allsource.config.fields import NODES, SECTIONS, fields_of, keys_of
from allsource.config.load import EXTENSION, ConfigReader, folder_of, unknown_key
from allsource.config.rules import Contradiction, size_contradictions
from allsource.config.schema import AuthSettings, HttpSettings, Limits, LogSettings, Settings, TlsSettings
from allsource.config.text_file import trimmed

NAME = "serve"
"""A server's name in its log and in the names of its group members, where a node uses its id."""

_SCALARS = ("cluster_name", "client_secret", "insecure")
_SECTIONS = ("auth", "http", "limits", "log", "tls")
NODES_ONLY = (
    "limits.checkpoints_max",
    "limits.disk_free_bytes_min",
    "limits.frame_bytes_max",
    "limits.read_bytes_max",
    "limits.uncommitted_bytes_max",
    "tls.peer_ca",
)
"""The keys of those sections that a server does not have."""
_ONLY_FOR_NODES = "only a node has this setting, and `allsource serve` does not"


@dataclass(frozen=True)
class ServerSettings:
    """`Settings` describes the fields."""

    cluster_name: str = "database"
    """The name that client certificates must have in their URI."""
    client_secret: str = field(default="", repr=False)
    """Empty: only users can authenticate."""
    insecure: bool = False
    auth: AuthSettings = field(default_factory=AuthSettings)
    http: HttpSettings = field(default_factory=HttpSettings)
    limits: Limits = field(default_factory=Limits)
    log: LogSettings = field(default_factory=LogSettings)
    tls: TlsSettings = field(default_factory=TlsSettings)
    warnings: tuple[str, ...] = ()

    @property
    def has_credentials(self) -> bool:
        """Whether there is anything for a caller to authenticate with."""
        return bool(self.client_secret or self.auth.users_file)

    @property
    def allows_anonymous(self) -> bool:
        """Whether a request without a credential is served. Unlike a node, a server needs a client secret
        only for HTTP, so `insecure` does not waive it."""
        if self.auth.anonymous:
            return self.auth.anonymous == "allow"
        return self.insecure and not self.has_credentials


def lists_nodes(path: Path) -> bool:
    """Whether this is the config file of a cluster."""
    return NODES in _keys_in(path)


def is_server_file(path: Path) -> bool:
    """Whether the file has a setting of a server, and none of the keys that a cluster requires."""
    keys = _keys_in(path)
    return not keys.isdisjoint((*_SECTIONS, "client_secret")) and keys.isdisjoint((NODES, "secret"))


def _keys_in(path: Path) -> set[str]:
    """The top-level keys; none for an invalid file, and for a pipe, which can be read only once."""
    top = read_document(path, []) if path.is_file() else None
    return set() if top is None else set(top.values)


def load_server_settings(path: Path | None, env: Mapping[str, str] = os.environ) -> ServerSettings:
    """Load the settings from the file, if there is one, and from the environment. Raises `ConfigFault`."""
    reader = _ServerReader(folder_of(path) if path else Path.cwd(), env, {}, as_client=False)
    text = read_text(path, reader.faults) if path else "{}"
    top = None if text is None else read_mapping(text, reader.faults)
    settings = None if top is None else reader.server_settings(top)
    if settings is None or reader.faults:
        raise ConfigFault(path or Path("the environment"), reader.faults + invisible_characters(text or ""))
    return settings


class _ServerReader(ConfigReader):
    def server_settings(self, top: Keys) -> ServerSettings:
        """The settings, with placeholders for invalid values."""
        for key, line in top.lines.items():
            if key not in (*_SCALARS, *_SECTIONS) and not key.startswith(EXTENSION):
                is_known = key in keys_of(Settings)
                self._fault(line, key, _ONLY_FOR_NODES if is_known else unknown_key(key, Settings))
        scalars = {
            key: self._setting(fields_of(Settings)[key], top, key)
            for key in _SCALARS
            if key in top.values or key in self._outside
        }
        if "client_secret" in scalars:
            scalars["client_secret"] = trimmed(scalars["client_secret"])
        sections = {
            key: SECTIONS[key](**self._settings_of(SECTIONS[key], self._section(top, key), key))
            for key in _SECTIONS
        }
        for key in self._lines.keys() & NODES_ONLY:
            self._fault(self._lines[key], key, _ONLY_FOR_NODES)
        settings = ServerSettings(**{**sections, **scalars}, warnings=tuple(self._warnings))
        for keys, message, _ in _contradictions(settings):
            if self._faulty.union(NODES_ONLY).isdisjoint(keys):
                self.faults.append(Fault(self._line_of(keys), keys[0], message))
        return settings


def _contradictions(settings: ServerSettings) -> Iterator[Contradiction]:
    yield from size_contradictions(settings.limits)
    if settings.client_secret and settings.allows_anonymous and not settings.auth.users_file:
        message = "found allow, so callers would not need the `client_secret`; allowed: one of the two"
        yield Contradiction(("auth.anonymous", "client_secret"), message)
    tls = settings.tls
    if tls != TlsSettings(peer_ca=tls.peer_ca) and not (tls.cert and tls.key):
        keys = ("tls.key", "tls.cert") if tls.cert else ("tls.cert", "tls.key")
        yield Contradiction(keys, "missing; allowed: cert and key together, or neither")
