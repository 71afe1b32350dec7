"""The parts of the build that pyproject.toml cannot express."""

import shutil
from pathlib import Path

from setuptools import Distribution, setup
from setuptools.command.build_py import build_py


class PerhapsCompiled(Distribution):
    """A wheel built after `scripts/compile` contains extension modules (node/compiled), so it is specific
    to one Python version and platform."""

    def has_ext_modules(self) -> bool:
        return any(Path("node/compiled/built").glob("*/*.so"))


class CleanBuild(build_py):
    """Setuptools packs everything in `build/lib`, including the files of earlier builds. A module that has
    moved since then would return in its old form, and hide its alias in config/compat.py."""

    def run(self) -> None:
        earlier = Path(self.build_lib, "allsource")
        if earlier.exists():
            shutil.rmtree(earlier)
        super().run()


setup(distclass=PerhapsCompiled, cmdclass={"build_py": CleanBuild})
