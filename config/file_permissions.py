"""Warns when file modes let other users of this machine read a configuration's secrets.

This is only a warning: group access may be intended, and an error would come too late for a secret that was
already read. Secrets in the environment are not checked.
"""

import os
import shlex
import stat
from collections.abc import Iterator
from pathlib import Path

from allsource.config.document import Fault, Items, Keys, Text, read_document
from allsource.config.fields import SECTIONS, fields_of
from allsource.config.schema import Settings
from allsource.config.values import Secret, file_of

_OTHERS = stat.S_IRWXG | stat.S_IRWXO


def is_open_to_others(path: Path) -> bool:
    """Whether the mode gives access to anyone but the owner, or a pod's own group. False if the mode cannot
    be read."""
    try:
        if os.name != "posix" or path.is_fifo():
            return False
        access = path.stat().st_mode & _OTHERS
        return bool(access) and not (access == stat.S_IRGRP and _is_mounted_for_this_pod(path))
    except OSError:
        return False


def _is_mounted_for_this_pod(path: Path) -> bool:
    """Whether a kubelet has mounted the file for a group of this process. Such a file belongs to root, so a
    pod can read it only through its group, and cannot change its mode. `..data` is the kubelet's link."""
    return (
        any((folder / "..data").is_symlink() for folder in path.parents)
        and bool(os.statvfs(path).f_flag & os.ST_RDONLY)
        and path.stat().st_gid in (os.getegid(), *os.getgroups())
    )


def exposures(file: Path) -> list[str]:
    """One warning for each file with secrets that other users can read, starting with the config file."""
    warnings = [exposure(path, " and ".join(keys)) for path, keys in _secrets_by_file(file).items()]
    return [sentence for sentence in warnings if sentence]


def exposure(path: Path, what: str) -> str:
    """A warning if other users can read the file, which holds `what`; otherwise an empty string."""
    if not is_open_to_others(path):
        return ""
    return (
        f"{path} holds {what}, and its mode {stat.S_IMODE(path.stat().st_mode):04o} lets"
        f" other users of this machine read it; run: chmod 600 {shlex.quote(str(path))}"
    )


def _secrets_by_file(file: Path) -> dict[Path, list[str]]:
    faults: list[Fault] = []  # the loader reports these
    top = read_document(file, faults) if file.is_file() else None  # the loader has emptied a pipe
    keys_by_file: dict[Path, list[str]] = {}
    for key, path in _secrets_of(top, file) if top is not None else ():
        keys_by_file.setdefault(path, []).append(key)
    return keys_by_file


def _secrets_of(top: Keys, file: Path) -> Iterator[tuple[str, Path]]:
    """The key of each secret, and the file that it is written in."""
    match top.values.get("auth"):
        case Keys(values={"users_file": Text(_, str() as name)}):
            for path in dict.fromkeys(file_of(name, node_id) for node_id in _nodes_of(top)):
                yield "auth.users_file", _path(str(path), file)
    yield from _secrets_in(top, Settings, "", file)
    for section, cls in SECTIONS.items():
        if isinstance(keys := top.values.get(section), Keys):
            yield from _secrets_in(keys, cls, f"{section}.", file)


def _nodes_of(top: Keys) -> Iterator[str]:
    """The ids of the nodes."""
    match top.values.get("nodes"):
        case Items(_, nodes):
            for node in nodes:
                match node:
                    case Keys(values={"id": Text(_, str() as node_id)}):
                        yield node_id


def _secrets_in(keys: Keys, cls: type, prefix: str, file: Path) -> Iterator[tuple[str, Path]]:
    for key, setting in fields_of(cls).items():
        if not isinstance(setting.kind, Secret):
            continue
        match keys.values.get(key):
            case Text(_, str() as text) | Keys(values={"literal": Text(_, str() as text)}):
                if _is_confidential(setting.kind, text):
                    yield prefix + key, file
            case Keys(values={"file": Text(_, str() as name)}):
                yield prefix + key, _path(name, file)
            case _:
                pass


def _is_confidential(kind: Secret, text: str) -> bool:
    try:
        return kind.is_confidential(text)
    except ValueError:  # a placeholder that the environment overrides
        return False


def _path(name: str, file: Path) -> Path:
    """Resolve a path that appears in the config file `file`."""
    return Path(os.path.abspath(file)).parent / Path(name).expanduser()
