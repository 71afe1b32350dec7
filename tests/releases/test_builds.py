"""A build of a release runs that release's code and nothing of today's."""

from pathlib import Path

import pytest

from tests.releases.builds import FORMAT_1, FORMAT_2, RELEASES, build_of

pytestmark = pytest.mark.tooling

FINDS = "import sys, importlib.util as u; print(*(u.find_spec(name) is not None for name in sys.argv[1:]))"


@pytest.mark.parametrize(
    ("commit", "found"), [(FORMAT_1, "True False False"), (FORMAT_2, "False True True")]
)
def test_a_build_has_the_modules_of_its_commit_only(commit, found):
    names = ["allsource.storage.events", "allsource.storage.model", "allsource.repository"]
    assert build_of(commit).run("-c", FINDS, *names).strip() == found


@pytest.mark.parametrize("commit", RELEASES)
def test_a_build_imports_its_own_source(commit):
    program = """import sys, allsource.config.schema
assert not any("__editable___allsource" in getattr(f, "__module__", "") for f in sys.meta_path)
print(allsource.config.schema.__file__)
"""
    build = build_of(commit)
    assert Path(build.run("-c", program).strip()).resolve().is_relative_to(build.source.resolve())


def test_a_build_has_the_command_of_its_commit():
    assert "--expected " in build_of(FORMAT_1).allsource("append", "--help")
    assert "--expected-tag " not in build_of(FORMAT_1).allsource("append", "--help")
