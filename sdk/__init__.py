"""allsource: a partitioned, replicated event store.

Applications import from this package: `from allsource import Client, NewEvent, open_repository`. Each name
is loaded when it is first used, so importing the package loads neither RocksDB nor the server.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from allsource.config import compat

if TYPE_CHECKING:
    from allsource.client import *  # noqa: F403
    from allsource.repository import *  # noqa: F403

    __version__: str

_EXPORTERS = ("allsource.client", "allsource.repository")

compat.install(__name__)  # before an old module of any subpackage is imported


def __getattr__(name: str) -> Any:
    if name == "__version__":
        return import_module("allsource.config.version").VERSION
    if name == "__all__":
        return [exported for exporter in _EXPORTERS for exported in import_module(exporter).__all__]
    if name[:1].isupper() or name in ("context", "open_repository", "tls_context"):
        for exporter in map(import_module, _EXPORTERS):
            if name in exporter.__all__:
                return getattr(exporter, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
