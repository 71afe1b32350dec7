"""Where the build of this source lies, and how a process comes to use it.

Invariant: a process runs all compiled modules or none, and never those of another source. A build's folder
is named after a digest of everything that went into it, and appears only when it is whole.
"""

from __future__ import annotations

import hashlib
import os
import sys
from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path

from allsource.node.compiled.modules import LIBRARY, MODULES

PURE_VARIABLE = "ALLSOURCE_PURE"
"""Set to anything but nothing or 0: no build is used, and `scripts/` make none."""

ROOT = Path(__file__).parents[2]
"""The folder of the rooms: a checkout, or the installed `allsource`."""

BUILDS = Path("node/compiled/built")

_ROOMS = ("cluster", "config", "node", "storage")
_NOT_READ = ("node/http", "storage/postgres")
"""No compiled module knows of these, so they may change under a build."""
_LIBRARY_MODULE = f"{LIBRARY}__mypyc"


def sources(root: Path = ROOT) -> list[Path]:
    """What a build is made from, relative to `root`. That is more than what is compiled: machine code knows
    the types of what it imports, and the order of a `NamedTuple`'s fields."""
    found, folders = [], [Path(room) for room in _ROOMS]
    while folders:
        folder = folders.pop()
        for name in os.listdir(root / folder):
            path = folder / name
            if path.suffix == ".py" and path.stem.isidentifier():
                found.append(path)
            elif os.path.exists(root / path / "__init__.py") and path.as_posix() not in _NOT_READ:
                folders.append(path)  # and no other folder: a node's data may lie beside its file
    return sorted(found)


def place(root: Path = ROOT) -> Path:
    """The folder of the build of this source for this interpreter, whether it is there or not."""
    digest = hashlib.sha256(EXTENSION_SUFFIXES[0].encode())
    for path in sources(root):
        digest.update(b"%b\0%b\0" % (bytes(path), (root / path).read_bytes()))
    return root / BUILDS / digest.hexdigest()[:16]


def file_name(module: str) -> str:
    """What a module's file is called in a build."""
    return module + EXTENSION_SUFFIXES[0]


def is_wanted() -> bool:
    """False if `PURE_VARIABLE` asks for Python."""
    return os.environ.get(PURE_VARIABLE, "") in ("", "0")


def usable() -> Path | None:
    """The build that a node would run if it were started now."""
    return found if is_wanted() and (ROOT / BUILDS).is_dir() and (found := place()).is_dir() else None


def use() -> None:
    """Import the compiled modules from now on, if there is a build and none of them is imported yet."""
    if not MODULES.isdisjoint(sys.modules) or (build := usable()) is None:
        return
    finder = _Finder(build)
    sys.meta_path.insert(0, finder)
    try:
        import_module(_LIBRARY_MODULE)
    except ImportError as error:  # made for another C library, say
        sys.meta_path.remove(finder)
        print(f"allsource: runs as pure Python: {error}; remove {build} and compile again", file=sys.stderr)


def is_used() -> bool:
    """Whether this process runs compiled modules."""
    return _LIBRARY_MODULE in sys.modules


class _Finder:
    """Finds the compiled modules before Python finds their source (`importlib.abc.MetaPathFinder`)."""

    def __init__(self, build: Path) -> None:
        self._build = build

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name in MODULES or name == _LIBRARY_MODULE:
            return spec_from_file_location(name, self._build / file_name(name))
        return None
