"""All that pyproject.toml cannot say: a wheel that is made after `scripts/compile` holds machine code
(node/compiled), and so is for one Python on one platform."""

from pathlib import Path

from setuptools import Distribution, setup


class PerhapsCompiled(Distribution):
    def has_ext_modules(self) -> bool:
        return any(Path("node/compiled/built").glob("*/*.so"))


setup(distclass=PerhapsCompiled)
