"""Everything that a released commit spelled differently, as tables from the old form to the new one.

Programs written against a release keep running; an old form raises a `DeprecationWarning` at most. When you
move a module, add a row to `MODULES`. When you move or rename one name, add a row to `NAMES`; if its old
module still exists, that module calls `install(__name__)`. Any other old form gets a row in `FORMS`, and
the code that accepts it names the row.

This module is in the lowest package because every other package uses it. It loads a new module only when a
program asks for an old name.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType
from typing import Any, NamedTuple, TypeVar

MODULES: dict[str, str] = {
    "cluster.codec": "cluster.protocol.codec cluster.protocol.payload cluster.protocol.kinds",
    "cluster.connection": "cluster.sockets.connection",
    "cluster.frames": "cluster.protocol.frames",
    "cluster.handshake": "cluster.protocol.handshake cluster.protocol.handshake_frames",
    "cluster.liveness": "cluster.membership.liveness",
    "cluster.message_codec": "cluster.protocol.message_codec",
    "cluster.peers": "cluster.transport.peers cluster.transport.link",
    "cluster.placement": "cluster.membership.placement",
    "cluster.registry": "cluster.membership.registry",
    "cluster.replica": "cluster.shell.replica",
    "cluster.requests": "cluster.protocol.requests storage.model.answers storage.model.append",
    "cluster.router": "cluster.membership.router",
    "cluster.server": "cluster.transport.server cluster.transport.server_connection",
    "cluster.session": "cluster.protocol.session cluster.protocol.node_session",
    "node.histogram": "node.observe.histogram",
    "node.ingest": "node.requests.ingest",
    "node.measures": "node.observe.measures",
    "node.metrics": "node.observe.metrics",
    "node.prometheus": "node.observe.prometheus",
    "node.queue": "node.requests.queue",
    "node.reads": "node.requests.reads",
    "node.service": "node.requests.service",
    "node.tickets": "node.requests.tickets",
    "storage.answers": "storage.model.answers storage.model.times",
    "storage.audit": "storage.model.audit",
    "storage.checkpoint": "storage.files.checkpoint storage.model.errors",
    "storage.directory": "storage.files.directory storage.files.format storage.files.synced",
    "storage.entry": "storage.model.entry",
    "storage.errors": "storage.model.errors",
    "storage.events": "storage.model.events storage.model.blobs",
    "storage.expected": "storage.model.expected",
    "storage.group_sync": "storage.embedded.group_sync",
    "storage.keys": "storage.rocksdb.keys",
    "storage.log_repository": "storage.embedded.log_repository",
    "storage.partition": "storage.model.partition",
    "storage.rocksdb_adoption": "storage.rocksdb.adoption",
    "storage.rocksdb_batch": "storage.rocksdb.batch",
    "storage.rocksdb_checkpoint": "storage.rocksdb.checkpoint",
    "storage.rocksdb_database": "storage.rocksdb.database",
    "storage.rocksdb_figures": "storage.rocksdb.figures",
    "storage.rocksdb_opening": "storage.rocksdb.opening",
    "storage.rocksdb_options": "storage.rocksdb.options",
    "storage.rocksdb_pressure": "storage.rocksdb.pressure",
    "storage.stream_repository": "storage.embedded.stream_repository storage.embedded.questions",
    "storage.streams": "storage.model.streams",
    "storage.writes": "storage.model.writes",
}
"""A module that no longer exists -> the modules that hold its names, searched in order. All are below
`allsource`."""

NAMES: dict[str, str] = {
    "cluster.requests.Chunk": "cluster.protocol.requests.Run",
    "client.client.Expected": "storage.model.expected.Expectation",
    "storage.answers.Appended": "storage.model.answers.AppendResult",
    "storage.answers.AppendedTo": "storage.model.answers.AppendedStream",
    "storage.events.json_bytes": "storage.model.json_text.json_of",
}
"""A name that was renamed, or that left a module which still exists -> its new place."""


class Form(NamedTuple):
    """An old way to call, and what replaces it."""

    old: str
    new: str


FORMS: dict[str, Form] = {
    "expected": Form("`append(expected=...)`", "`expected_version=...`"),
    "from_zero": Form("`from_version=0` or `from_position=0`", "`None`, or no argument"),
    "limit_zero": Form("`limit=0` for all events or streams of a repository", "`limit=None`"),
    "route_read": Form("`RequestRouter.route_read`", "`route` or `route_local`"),
    "yields": Form("`NodeRegistry.yields`, `set_node_yields` or `Node.yields`", "`readiness`"),
    "page_chunks": Form("`PartitionPage.chunks`", "`runs`"),
    "dataclass": Form("`dataclasses.replace` or `asdict` on an event or a result", "`_replace`, `_asdict`"),
    "expected_flag": Form("`allsource append --expected`", "`--expected-version`"),
    "append_without_data": Form("`allsource append` of a typed event without data", "the data `null`"),
    "secret_as_client_key": Form("`secret` as a client's key, if no other is named", "`client_secret`"),
    "untyped_body": Form("A POST without a JSON content type, not from a browser", "`application/json`"),
    "insecure": Form("An upgraded cluster on a network without `tls` and `auth`", "both, or `insecure`"),
    "example_secret": Form("An upgraded cluster on a network with an example's secret", "your own secret"),
    "frame_bytes_max": Form("An upgraded cluster's smaller frame limit", "a larger `frame_bytes_max`"),
    "data_dir": Form("An upgraded node's `data_dir` below the current directory", "an absolute path"),
    "any_host": Form("An upgraded node that serves programs under any `Host`", "`http.allowed_hosts`"),
    "msgpack_values": Form("An upgraded node's default of values in msgpack", "`http.msgpack_data`"),
    "checkpoints_max": Form("An upgraded node's default of 1000 checkpoints", "`limits.checkpoints_max`"),
}
"""Every other old form that is still accepted. "Upgraded" means that release 8472666 wrote the data."""


class _Unset:
    def __repr__(self) -> str:
        return "<deprecated>"


UNSET: Any = _Unset()
"""The default of a deprecated keyword argument."""

_ROOT = "allsource."
_F = TypeVar("_F", bound=Callable[..., Any])


def notice(form: str) -> str:
    """The sentence that tells a user about a row of `FORMS`."""
    return f"{FORMS[form].old} is deprecated; use {FORMS[form].new}"


def warn(form: str) -> None:
    """Warn the calling program that it uses a row of `FORMS`."""
    _warn(notice(form))


def tolerates(form: str) -> bool:
    """Warn about a value that 8472666 accepted and 103af6a refused. Returns False where the program turns
    the warning into an error: the caller then refuses the value with the error that 103af6a raised."""
    try:
        warn(form)
    except DeprecationWarning:
        return False
    return True


def hides(keyword: str) -> Callable[[_F], _F]:
    """Leave a deprecated keyword argument out of a function's documented signature. Calls cost no more."""
    from inspect import signature

    def decorate(function: _F) -> _F:
        whole = signature(function)
        shown = [one for one in whole.parameters.values() if one.name != keyword]
        vars(function)["__signature__"] = whole.replace(parameters=shown)
        return function

    return decorate


def install(module: str) -> None:
    """Make the old modules importable, and give `module` the old names that it has lost."""
    if _FINDER not in sys.meta_path:
        sys.meta_path.append(_FINDER)  # last, so that a real module always wins
    vars(sys.modules[module])["__getattr__"] = partial(_old_attribute, module.removeprefix(_ROOT))


def keep_dataclass_functions(cls: type[Any]) -> None:
    """Make `dataclasses.replace`, `asdict` and `fields` accept a named tuple that a release had as a
    dataclass (row `dataclass`)."""
    from dataclasses import make_dataclass

    model = make_dataclass(cls.__name__, cls.__match_args__, frozen=True, repr=False, eq=False)
    for name in ("__dataclass_fields__", "__dataclass_params__"):
        setattr(cls, name, getattr(model, name))


def _old_attribute(module: str, name: str) -> Any:
    old = f"{module}.{name}"
    if old in MODULES:
        return import_module(_ROOT + old)
    if old in NAMES:
        places = [NAMES[old]]
    elif name == "__all__" and module in MODULES:
        return _public_names(module)
    else:
        places = [] if name.startswith("__") else [f"{new}.{name}" for new in _successors(module)]
    for place in places:
        new_module, _, new_name = place.rpartition(".")
        found = getattr(import_module(_ROOT + new_module), new_name, UNSET)
        if found is not UNSET:
            _warn(f"{_ROOT}{old} is deprecated; use {_ROOT}{place}")
            return found
    raise AttributeError(f"module {_ROOT + module!r} has no attribute {name!r}")


def _successors(module: str) -> list[str]:
    return MODULES.get(module, "").split()


def _public_names(module: str) -> list[str]:
    names = {name for new in _successors(module) for name in vars(import_module(_ROOT + new))}
    names.update(name for place, _, name in (old.rpartition(".") for old in NAMES) if place == module)
    return sorted(name for name in names if not name.startswith("_"))


def _warn(message: str) -> None:
    """Attribute the warning to the first caller outside allsource: Python shows or hides it by that."""
    level = 1
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith(_ROOT):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, DeprecationWarning, stacklevel=level)


class _OldModules:
    """Imports each row of `MODULES` as an empty module that looks its names up on demand."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name.startswith(_ROOT) and name.removeprefix(_ROOT) in MODULES:
            return ModuleSpec(name, self)  # type: ignore[arg-type]  # importlib.abc is slow to import
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        install(module.__name__)


_FINDER = _OldModules()
