"""Makes a build: a lowered copy of the source, C from that by mypyc, and libraries from the C.

`scripts/compile` runs this module. It needs a C compiler, Python's headers, and the very mypy that the lock
pins: what another one makes has not been tested.

The compiler is called here and not by setuptools, which takes the files of one library one after another.
"""

from __future__ import annotations

import fcntl
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from importlib import import_module
from pathlib import Path
from typing import Any

from allsource.node.compiled import loading
from allsource.node.compiled.lowering import lowered
from allsource.node.compiled.modules import LIBRARY, MODULES

FAILED, NO_TOOLS = 1, 3
"""Exit statuses."""

_MYPY_INI = f"""
[mypy]
explicit_package_bases = True
ignore_missing_imports = True

[mypy-{",".join(sorted(MODULES))}]
warn_unreachable = True
enable_error_code = redundant-expr
"""
_C_OPTIONS = ("-w", "-DNDEBUG", "-fwrapv", "-fno-strict-aliasing", "-fvisibility=hidden", "-fno-plt")


def missing_tool() -> str:
    """What this machine lacks for a build; empty if nothing."""
    if sys.platform != "linux":
        return "Linux"
    if shutil.which(_compiler()[0]) is None:
        return f"the C compiler {_compiler()[0]}"
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        return "Python's headers (Debian: python3-dev)"
    return ""


def build() -> None:
    """Build, and remove earlier builds; of several processes one does it. Raises `CalledProcessError` for
    what the C compiler refuses, and `SystemExit` for what mypyc does: each has said why."""
    builds = loading.ROOT / loading.BUILDS
    builds.mkdir(exist_ok=True)
    with open(__file__) as lock, tempfile.TemporaryDirectory() as work, chdir(work):
        fcntl.flock(lock, fcntl.LOCK_EX)
        copy = _copied(Path("allsource"))
        target = builds / loading.place(copy).name  # of the copy: the source may be edited meanwhile
        if target.is_dir():
            return
        made = _compiled(_translated(copy))
        for earlier in builds.iterdir():
            shutil.rmtree(earlier)
        shutil.copytree(made, builds / "half", copy_function=_copy_durably).rename(target)


def _copied(copy: Path) -> Path:
    for path in loading.sources():
        (copy / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(loading.ROOT / path, copy / path)
    return copy


def _translated(copy: Path) -> list[Any]:
    """Lower the copy and have C written; setuptools' `Extension`s. The types of the whole copy are checked:
    that finds who takes a `NativeStruct` for one of msgspec's."""
    paths = {module: Path(*module.split(".")).with_suffix(".py") for module in sorted(MODULES)}
    for module, path in paths.items():
        path.write_text(lowered(module, path.read_text("utf-8")), "utf-8")
    Path("mypy.ini").write_text(_MYPY_INI)
    extensions: list[Any] = import_module("mypyc.build").mypycify(
        [str(copy / path) for path in loading.sources(copy)],
        only_compile_paths=[str(path) for path in paths.values()],
        group_name=LIBRARY,
        multi_file=True,
        opt_level="2",
        debug_level="0",
    )
    return extensions


def _compiled(extensions: list[Any]) -> Path:
    """Compile and link on all cores; the folder with the libraries."""
    made = Path("made")
    made.mkdir()
    compiles, links = [], []
    for extension in extensions:
        folders = (
            *extension.include_dirs,
            sysconfig.get_path("include"),
            sysconfig.get_path("platinclude"),
        )
        options = [*extension.extra_compile_args, *_C_OPTIONS, *[f"-I{folder}" for folder in folders]]
        compiles += [["-c", "-fPIC", *options, source, "-o", f"{source}.o"] for source in extension.sources]
        objects = [f"{source}.o" for source in extension.sources]
        links.append(["-shared", *objects, "-o", str(made / loading.file_name(extension.name))])
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        for calls in (compiles, links):
            list(pool.map(subprocess.check_call, [[*_compiler(), *arguments] for arguments in calls]))
    return made


def _compiler() -> list[str]:
    return shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")


def _copy_durably(source: str, target: str) -> None:
    """A power cut must not leave empty libraries under the name of a whole build."""
    with open(shutil.copy(source, target), "rb") as file:
        os.fsync(file.fileno())


def main() -> int:
    """Build if there is no build, and say so on standard error; the exit status."""
    if not loading.is_wanted() or loading.usable():
        return 0
    if missing := missing_tool():
        print(
            f"Nodes will run as pure Python, which is slower: to compile takes {missing}.", file=sys.stderr
        )
        return NO_TOOLS
    print(
        f"Compiling (a minute or two, this once; {loading.PURE_VARIABLE}=1 does without) ...",
        file=sys.stderr,
    )
    try:
        build()
    except (OSError, ValueError, subprocess.CalledProcessError, SystemExit) as error:
        why = "mypyc says above why" if isinstance(error, SystemExit) else error
        print(f"The build failed, so nodes will run as pure Python: {why}", file=sys.stderr)
        return FAILED
    return 0


if __name__ == "__main__":
    sys.exit(main())
