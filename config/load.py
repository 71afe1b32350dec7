"""Builds frozen `Settings` from a YAML file, the environment and explicit overrides.

Later sources win: first the file; then environment variables, named `ALLSOURCE__` plus the key in capitals
with two underscores between its parts (`ALLSOURCE__LIMITS__EVENT_BYTES_MAX=2MiB`); then `overrides` by
dotted key (`limits.event_bytes_max`). Per-node settings come only from the file.

A relative path starts at the directory of the config file, not at the working directory. Otherwise a node
started from elsewhere would silently start empty. Symbolic links are not followed, so a file that is
replaced through a link (as Kubernetes does) still refers to the same data.

All errors are reported at once. After an error the reader continues with a placeholder value, and it checks
a rule between settings only if all of them are valid.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from difflib import get_close_matches
from pathlib import Path
from typing import Any, NamedTuple

from allsource.config.client_secret import derived_client_secret
from allsource.config.document import ConfigFault, Fault, Item, Items, Keys, Text, read_document
from allsource.config.fields import NODES, SECTIONS, SettingField, all_settings, fields_of, keys_of
from allsource.config.rules import contradictions, with_frame_headroom
from allsource.config.schema import (
    DeprecatedUse,
    NodeSettings,
    Settings,
    default_cluster_id,
    default_replication_factor,
)
from allsource.config.upgraded import data_dir_of, is_upgraded
from allsource.config.values import File, Secret

__all__ = ["ENVIRONMENT_PREFIX", "ConfigFault", "Fault", "load_settings", "load_unfinished"]

ENVIRONMENT_PREFIX = "ALLSOURCE__"

_COMPUTED = frozenset(("client_secret", "cluster_id", "replication_factor", "data_dir"))
"""Keys without a fixed default that a file may leave out."""


def load_settings(
    path: Path,
    env: Mapping[str, str] = os.environ,
    overrides: Mapping[str, str] | None = None,
    *,
    as_client: bool = False,
) -> Settings:
    """Load a cluster's settings. Raises `ConfigFault` with every error found.

    A cluster upgraded from release 8472666 is exempt from the rules that came later (`Settings.waived`).
    `as_client` grants that exemption without looking for the cluster's data, because the caller starts no
    node.
    """
    reader = _Reader(Path(os.path.abspath(path)).parent, env, overrides or {}, as_client=as_client)
    top = read_document(Path(path), reader.faults)
    settings = reader.settings(top) if top is not None else None
    if settings is None or reader.faults:
        raise ConfigFault(path, reader.faults)
    return settings


def load_unfinished(path: Path) -> Settings:
    """Like `load_settings`, but `tls` and `auth` may be missing even if other machines can reach the nodes.

    For the commands that create certificates and users.
    """
    return load_settings(path, overrides={"insecure": "true"})


class _Override(NamedTuple):
    """A value from outside the file, and the name of its source for error messages."""

    text: str
    origin: str


class _Reader:
    """Reads one configuration, and collects its errors and the keys that they concern."""

    def __init__(
        self, folder: Path, env: Mapping[str, str], overrides: Mapping[str, str], *, as_client: bool
    ) -> None:
        """`folder`: where relative paths start."""
        self.faults: list[Fault] = []
        self._folder = folder
        self._env = env
        self._as_client = as_client
        self._waived: list[DeprecatedUse] = []
        self._faulty: set[str] = set()
        self._lines: dict[str, int] = {}
        self._outside = dict(self._outside_values(env, overrides))

    def settings(self, top: Keys) -> Settings:
        """The settings, with placeholders for invalid values."""
        values = self._settings_of(Settings, top, "")
        for section, cls in SECTIONS.items():
            keys = self._section(top, section)
            values[section] = cls(**self._settings_of(cls, keys, section))
        values["cluster_id"] = values["cluster_id"] or default_cluster_id(values["cluster_name"])
        values["nodes"] = self._nodes(top, values["cluster_name"], values["cluster_id"])
        values["left_out"] = frozenset(key for key, _ in all_settings()) - {*self._lines, *self._outside}
        values["client_secret"] = values["client_secret"] or derived_client_secret(values["secret"])
        if values["previous_secret"] and not values["previous_client_secret"]:
            values["previous_client_secret"] = derived_client_secret(values["previous_secret"])
        values["replication_factor"] = values["replication_factor"] or default_replication_factor(
            len(values["nodes"])
        )
        settings = Settings(**values)
        self._check_rules(settings)
        if any(waiver.form == "frame_bytes_max" for waiver in self._waived):
            settings = replace(settings, limits=with_frame_headroom(settings.limits))
        return replace(settings, waived=tuple(self._waived))

    # -- the parts of a file

    def _section(self, top: Keys, section: str) -> Keys:
        """A section's keys. An empty section (all commented out, say) counts as absent."""
        found = top.values.get(section)
        line = top.lines.get(section, top.line)
        if isinstance(found, Keys):
            return found
        if found is not None and not (isinstance(found, Text) and found.text is None):
            allowed = ", ".join(keys_of(SECTIONS[section]))
            self._fault(line, section, f"found {found}; allowed: a mapping of {allowed}")
        return Keys(line)

    def _nodes(self, top: Keys, cluster_name: str, cluster_id: str) -> tuple[NodeSettings, ...]:
        found = top.values.get(NODES)
        line = self._lines[NODES] = top.lines.get(NODES, top.line)
        if not isinstance(found, Items):
            what = "missing" if found is None else f"found {found}"
            self._fault(line, NODES, f"{what}; allowed: a list of nodes, each with {_listed(NodeSettings)}")
            return ()
        return tuple(
            self._node(item, f"{NODES}[{i}]", cluster_name, cluster_id)
            for i, item in enumerate(found.items)
        )

    def _node(self, item: Item, key: str, cluster_name: str, cluster_id: str) -> NodeSettings:
        if not isinstance(item, Keys):
            self._fault(item.line, key, f"found {item}; allowed: a mapping of {_listed(NodeSettings)}")
            self._faulty.update(f"{key}.{name}" for name in fields_of(NodeSettings))
            return NodeSettings(id="", host="", port=0, http_port=0, data_dir=Path())
        values = self._settings_of(NodeSettings, item, key)
        if f"{key}.id" in self._faulty or "cluster_name" in self._faulty:
            self._faulty.add(f"{key}.data_dir")
        if values["data_dir"] is None:
            values["data_dir"] = Path("data", cluster_name, values["id"])
        written = Path(values["data_dir"])
        values["data_dir"] = data_dir_of(self._folder, written, cluster_id, values["id"])
        if values["data_dir"] != self._folder / written and not self._waived:
            self._waived.append(DeprecatedUse("data_dir"))
        return NodeSettings(**values)

    def _settings_of(self, cls: type, keys: Keys, prefix: str) -> dict[str, Any]:
        """The scalar settings of a mapping by field name. Reports unknown keys."""
        for name, line in keys.lines.items():
            if name not in keys_of(cls):
                self._fault(line, _join(prefix, name), _unknown(name, cls))
        return {
            setting.field: self._setting(setting, keys, _join(prefix, setting.key))
            for setting in fields_of(cls).values()
        }

    def _setting(self, setting: SettingField, keys: Keys, key: str) -> Any:
        value = setting.default
        line = keys.lines.get(setting.key, keys.line)
        if setting.key in keys.values:
            self._lines[key] = line
            value = self._value(setting, keys.values[setting.key], line, key)
        if key in self._outside:
            text, origin = self._outside[key]
            value = self._parsed(setting, text, 0, key, f"{origin}: ")
        elif value is None and setting.key not in keys.values and setting.key not in _COMPUTED:
            self._fault(line, key, f"missing; allowed: {setting.kind.allowed}")
        return _placeholder(setting) if value is None else value

    # -- values

    def _value(self, setting: SettingField, item: Item, line: int, key: str) -> Any:
        if isinstance(setting.kind, Secret) and isinstance(item, Keys):
            text = self._secret_from(item, key)
            return None if text is None else self._parsed(setting, text, line, key, "")
        if not isinstance(item, Text) or item.text is None:
            self._fault(line, key, f"found {item}; allowed: {setting.kind.allowed}")
            return None
        return self._parsed(setting, item.text, line, key, "")

    def _parsed(self, setting: SettingField, text: str, line: int, key: str, origin: str) -> Any:
        """Parse the text. On failure, report an error and return None."""
        try:
            value = setting.kind.parse(text)
            return str(self._folder / value) if isinstance(setting.kind, File) else value
        except ValueError:
            # Never echo a secret: the message may end up in a log.
            found = f"{len(text)} characters" if isinstance(setting.kind, Secret) else repr(text)
            self._fault(line, key, f"{origin}found {found}; allowed: {setting.kind.allowed}")
            return None

    def _secret_from(self, keys: Keys, key: str) -> str | None:
        """Resolve `{env: NAME}` or `{file: PATH}`. On failure, report an error and return None."""
        match list(keys.values.items()):
            case [("env", Text(line, str() as name))]:
                if name in self._env:
                    return self._env[name]
                self._fault(line, key, f"the environment variable {name} is not set")
            case [("file", Text(line, str() as name))]:
                try:
                    path = self._folder / Path(name).expanduser()
                    return path.read_text(encoding="utf-8").rstrip("\r\n")
                except (OSError, ValueError, RuntimeError) as error:
                    reason = getattr(error, "strerror", None) or error
                    self._fault(line, key, f"the file {name} cannot be read: {reason}")
            case _:
                self._fault(keys.line, key, "found a mapping; allowed: {env: NAME} or {file: PATH}")
        return None

    # -- the environment and overrides

    def _outside_values(
        self, env: Mapping[str, str], overrides: Mapping[str, str]
    ) -> Iterator[tuple[str, _Override]]:
        by_variable = {
            ENVIRONMENT_PREFIX + key.replace(".", "__").upper(): key for key, _ in all_settings()
        }
        for variable in sorted(env):
            if variable in by_variable:
                yield (
                    by_variable[variable],
                    _Override(env[variable], f"the environment variable {variable}"),
                )
            elif variable.startswith(ENVIRONMENT_PREFIX):
                hint = _did_you_mean(variable, by_variable)
                self.faults.append(
                    Fault(0, "", f"the environment variable {variable} matches no setting{hint}")
                )
        known = [key for key, _ in all_settings()]
        for key, text in overrides.items():
            if key in known:
                yield key, _Override(text, "an override")
            else:
                self.faults.append(Fault(0, key, f"unknown key in an override{_did_you_mean(key, known)}"))

    def _check_rules(self, settings: Settings) -> None:
        for keys, message, form in contradictions(settings):
            if not self._faulty.isdisjoint(keys):
                continue
            if form and self._may_be_upgraded(settings):
                self._waived.append(DeprecatedUse(form, f"{keys[0]}: {message}"))
            else:
                self.faults.append(Fault(self._line_of(keys), keys[0], message))

    def _may_be_upgraded(self, settings: Settings) -> bool:
        """For data in a database server only the node can know; it checks `Settings.waived` after opening
        it."""
        if self._as_client or settings.storage.traits.in_server:
            return True
        return any(is_upgraded(node.data_dir, settings.cluster_id, node.id) for node in settings.nodes)

    def _line_of(self, keys: tuple[str, ...]) -> int:
        """The line of the first of these keys that the file gives."""
        return next((self._lines[key] for key in keys if key in self._lines), 0)

    def _fault(self, line: int, key: str, message: str) -> None:
        self.faults.append(Fault(line, key, message))
        self._faulty.add(key)


def _placeholder(setting: SettingField) -> Any:
    """The placeholder for an invalid value; None for a value that is computed later."""
    if setting.default is not None:
        return setting.default
    return None if setting.key in _COMPUTED else ""


def _join(prefix: str, key: str) -> str:
    return f"{prefix}.{key}" if prefix else key


def _listed(cls: type) -> str:
    return ", ".join(keys_of(cls))


def _unknown(name: str, cls: type) -> str:
    """The message for a key that `cls` does not have: the section it belongs in, or a similar key."""
    homes = [key for key, setting in all_settings() if setting.key == name]
    if homes:
        return f"unknown key here; did you mean {homes[0]}?"
    if cls is not NodeSettings and name in fields_of(NodeSettings):
        return f"unknown key here; did you mean {NODES}[...].{name}?"
    hint = _did_you_mean(name, keys_of(cls))
    return f"unknown key{hint}" if hint else f"unknown key; allowed: {_listed(cls)}"


def _did_you_mean(name: str, known: Mapping[str, str] | list[str]) -> str:
    close = get_close_matches(name, list(known), n=1)
    return f"; did you mean {close[0]}?" if close else ""
