"""Checks that this machine has what a node or a data directory needs, before anything is created.

The client and `memory://` run on any platform. Nodes and data directories need a POSIX system, and RocksDB
needs `rocksdict`, which pip installs only where it has a wheel (docs/platforms.md).
"""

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
        for module in ("ctypes", "rocksdict", "lz4.block"):
            import_module(module)
    except ImportError as error:
        if advice := missing_part_of_python(error):
            raise StorageFault(f"RocksDB storage cannot run: {advice}") from None
        if sys.version_info[:2] > (3, 14):
            raise StorageFault(
                f"use Python 3.14: RocksDB storage needs the package rocksdict, which has no build for this"
                f" Python ({_python()}). The postgres backend runs on it. {_WORKS} (docs/platforms.md)"
            ) from None
        is_absent = isinstance(error, ModuleNotFoundError)
        state = "is not installed" if is_absent else f"cannot be loaded ({error})"
        raise StorageFault(
            f"RocksDB storage needs the packages rocksdict and lz4, and one {state}; run: pip install"
            f" rocksdict==0.3.29 lz4. If pip finds no wheel for this Python ({_python()}), use CPython 3.14"
            f" on x86-64 or ARM64, or the postgres backend. {_WORKS} (docs/platforms.md)"
        ) from None


def missing_part_of_python(error: BaseException) -> str:
    """The message for a failed import of an optional part of the standard library; empty for other
    errors."""
    if not isinstance(error, ModuleNotFoundError) or error.name not in sys.stdlib_module_names:
        return ""
    return (
        f"this Python ({_python()}) was built without the module {error.name.lstrip('_')}; use one that has"
        " it (docs/platforms.md)"
    )


def _python() -> str:
    threading = "t" if sysconfig.get_config_var("Py_GIL_DISABLED") else ""
    version = f"{sys.version_info.major}.{sys.version_info.minor}{threading}"
    return f"{sys.implementation.name} {version}, {sysconfig.get_platform()}"
