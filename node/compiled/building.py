"""Creates a build: lowers a copy of the source, translates it to C with mypyc, and compiles the C.

`scripts/compile` and `allsource compile` run this module. It needs a C compiler, Python's headers, and the
packages of the extra `compile`.

This module calls the compiler itself, because setuptools compiles a library's files one at a time.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, suppress
from importlib import import_module, metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from allsource.config.resources import usable_cores
from allsource.node.compiled import loading
from allsource.node.compiled.lowering import lowered
from allsource.node.compiled.modules import LIBRARY, MODULES

with suppress(ImportError):  # `allsource compile --help` imports this module on Windows too
    import fcntl

FAILED, NO_TOOLS = 1, 3
"""Exit statuses."""

MYPY_VERSION = "2.5.0"
"""The version that the extra `compile` pins. mypyc can miscompile silently, so no other one is accepted."""

_MYPY_INI = f"""
[mypy]
explicit_package_bases = True
ignore_missing_imports = True

[mypy-{",".join(sorted(MODULES))}]
warn_unreachable = True
enable_error_code = redundant-expr
"""
_C_OPTIONS = ("-w", "-DNDEBUG", "-fwrapv", "-fno-strict-aliasing", "-fvisibility=hidden", "-fno-plt")
_TOP_LEVEL = re.compile(rb"^(?=char CPyDef_\w+___top_level__\(void\) \{)", re.MULTILINE)
"""The start of the C function that executes a module's statements. It is the module's longest, so that
optimizing it can take a third of GCC's time, and it runs only once."""


def missing_tool() -> str:
    """What this machine lacks for a build, or an empty string."""
    if sys.platform != "linux":
        return "Linux"
    if shutil.which(_compiler()[0]) is None:
        return f"the C compiler {_compiler()[0]}"
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        return "Python's headers (Debian: python3-dev)"
    return ""


def obstacle() -> str:
    """Why this process cannot build and what to do about it, or an empty string."""
    if missing := missing_tool():
        return f"compiling requires {missing}"
    try:
        mypy = metadata.version("mypy")
    except metadata.PackageNotFoundError:
        mypy = ""
    if mypy != MYPY_VERSION or find_spec("setuptools") is None:
        other = f" (mypy {mypy} is installed, and is untested)" if mypy not in ("", MYPY_VERSION) else ""
        install = shlex.join(
            [sys.executable, "-m", "pip", "install", f"mypy=={MYPY_VERSION}", "setuptools"]
        )
        return f"compiling requires the extra `compile`{other}; install its packages with `{install}`"
    builds = loading.ROOT / loading.BUILDS
    folder = builds if builds.exists() else builds.parent
    try:
        tempfile.TemporaryFile(dir=folder).close()
    except OSError as error:
        return (
            f"compiling requires write access to {folder} ({error.strerror}); run it as the user who"
            " installed allsource, or install a compiled wheel"
        )
    return ""


def pending() -> str:
    """The name of the build that nodes lack; empty if they lack none, or this machine has no compiler."""
    if not loading.is_wanted() or missing_tool() or (place := loading.place()).is_dir():
        return ""
    return place.name


def build() -> None:
    """Build, and remove earlier builds. A lock ensures that only one process builds.

    Raises `CalledProcessError` if the C compiler fails, and `SystemExit` if mypyc does. Both have printed
    the reason.
    """
    builds = loading.ROOT / loading.BUILDS
    builds.mkdir(exist_ok=True)
    with open(__file__) as lock, tempfile.TemporaryDirectory() as work, chdir(work):
        fcntl.flock(lock, fcntl.LOCK_EX)
        copy = _copied(Path("allsource"))
        target = builds / loading.place(copy).name  # hash the copy: the source may change meanwhile
        if target.is_dir():
            return
        made = _compiled(_translated(copy))
        _publish(made, target)


def _publish(made: Path, target: Path) -> None:
    """Replace all earlier builds. Even after an interruption, a folder with a build's name is whole."""
    partial = target.with_name("partial")
    shutil.rmtree(partial, ignore_errors=True)
    for earlier in [path for path in target.parent.iterdir() if path.is_dir()]:
        shutil.rmtree(earlier.rename(partial))
    shutil.copytree(made, partial, copy_function=_copy_durably).rename(target)


def _copied(copy: Path) -> Path:
    for path in loading.sources():
        (copy / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(loading.ROOT / path, copy / path)
    return copy


def _translated(copy: Path) -> list[Any]:
    """Lower the copy, generate C, and return setuptools' `Extension`s. The whole copy is type-checked,
    which finds code that treats a `NativeStruct` as a msgspec struct."""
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
    for source in {Path(source) for extension in extensions for source in extension.sources}:
        source.write_bytes(_TOP_LEVEL.sub(b'__attribute__((optimize("O0"))) ', source.read_bytes()))
    return extensions


def _compiled(extensions: list[Any]) -> Path:
    """Compile and link on all cores, and return the folder with the libraries."""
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
    with ThreadPoolExecutor(usable_cores()) as pool:
        for calls in (compiles, links):
            list(pool.map(subprocess.check_call, [[*_compiler(), *arguments] for arguments in calls]))
    return made


def _compiler() -> list[str]:
    return shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")


def _copy_durably(source: str, target: str) -> None:
    """Copy and sync a file, so that a power cut cannot leave a finished build with empty libraries."""
    with open(shutil.copy(source, target), "rb") as file:
        os.fsync(file.fileno())


def run() -> int:
    """Build, reporting on standard error. Returns the exit status."""
    if reason := obstacle():
        print(f"Nodes will run as pure Python, which is slower: {reason}.", file=sys.stderr)
        return NO_TOOLS if missing_tool() else FAILED
    print("Compiling (several minutes of CPU time, on all cores; needed once) ...", file=sys.stderr)
    try:
        build()
    except (OSError, ValueError, subprocess.CalledProcessError, SystemExit) as error:
        why = "see mypyc's errors above" if isinstance(error, SystemExit) else error
        print(f"The build failed, so nodes will run as pure Python: {why}", file=sys.stderr)
        return FAILED
    return 0


if __name__ == "__main__":
    sys.exit(run() if loading.is_wanted() and not loading.usable() else 0)
