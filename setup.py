"""The one thing that pyproject.toml cannot express: a wheel built after `scripts/compile` contains
extension modules (node/compiled), so it is specific to one Python version and platform."""

from pathlib import Path

from setuptools import Distribution, setup


class PerhapsCompiled(Distribution):
    def has_ext_modules(self) -> bool:
        return any(Path("node/compiled/built").glob("*/*.so"))


setup(distclass=PerhapsCompiled)
