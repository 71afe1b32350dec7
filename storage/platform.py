"""Checks that this machine has what a node or a data directory needs, before anything is created.

The client and `memory://` run on any platform. Nodes and data directories need a POSIX system, and RocksDB
needs `rocksdict`, which pip installs only where it has a wheel (docs/platforms.md).
"""

from __future__ import annotations

import sys
import sysconfig
from importlib import import_module

from allsource.storage.model.errors import StorageFault

try:
    import fcntl  # noqa: F401
    import resource  # noqa: F401
except ImportError:
    IS_POSIX = False
else:
    IS_POSIX = True

_WORKS = "The client, memory:// and the commands that connect to a cluster work without it"


def require_posix(what: str) -> None:
    """Raise `StorageFault` on a system such as Windows. `what` is the subject of the message."""
    if not IS_POSIX:
        raise StorageFault(
            f"{what} needs a POSIX system, and this Python ({_python()}) lacks the modules fcntl and"
            f" resource; use Linux, for example in WSL or a container. {_WORKS} (docs/platforms.md)"
        )


def require_rocksdb() -> None:
    """Raise `StorageFault` unless RocksDB can be loaded."""
    require_posix("RocksDB storage (rocksdict)")
    try:
        import_module("rocksdict")
        import_module("lz4.block")
    except ImportError as error:
        is_absent = isinstance(error, ModuleNotFoundError)
        state = "is not installed" if is_absent else f"cannot be loaded ({error})"
        raise StorageFault(
            f"RocksDB storage needs the packages rocksdict and lz4, and one {state}; run: pip install"
            f" rocksdict==0.3.29 lz4. If pip finds no wheel for this Python ({_python()}), use CPython 3.14"
            f" on x86-64 or ARM64, or the postgres backend. {_WORKS} (docs/platforms.md)"
        ) from None


def _python() -> str:
    threading = "t" if sysconfig.get_config_var("Py_GIL_DISABLED") else ""
    version = f"{sys.version_info.major}.{sys.version_info.minor}{threading}"
    return f"{sys.implementation.name} {version}, {sysconfig.get_platform()}"
