"""Today's code offers every item that a release offered (`surface.py` records them)."""

import pkgutil
import re
import subprocess
import sys
import warnings
from collections import Counter

import pytest

from tests.releases import surface
from tests.releases.builds import FORMAT_1, FORMAT_2, FORMAT_3, RELEASES

# The releases contradict each other here, and the later one wins. docs/reference/compatibility.md
# lists these.
CONFLICTS = {
    FORMAT_1: [
        r"positional allsource\.client\.(Blocking)?Client\.append\(2: expected\)",  # same place, new name
        r"positional allsource\.config\.schema\.StorageSettings\(4: dsn\)",
        r"positional allsource\.cluster\.registry\.Node\(5: yields\)",  # same place, new name
        r"(positional|requires) allsource\.storage\.answers\.Appended\(.*",
        r"(keyword|positional|requires) allsource\.storage\.answers\.StreamInfo\(.*ted_at\)",
        r"(keyword|positional|requires) allsource\.storage\.answers\.PartitionStats\(.*est_update\)",
    ]
}
RENAMED = r"positional allsource\.[\w.]+Repository\.read_stream\(0: entity_id\)"
"""The parameter is now called `stream`. It keeps its place, and the old keyword still works."""
for _commit in (FORMAT_1, FORMAT_2, FORMAT_3):
    CONFLICTS.setdefault(_commit, []).append(RENAMED)
OUTSIDE_THE_TUPLE = r"^positional [\w.]+\.AppendResult\(7: timestamp_us\)$"
"""An argument of the constructor that becomes an attribute, and not an element."""


def recorded(commit):
    return (surface.SURFACES / f"{commit}.txt").read_text().splitlines()


def missing(items, offered):
    """The items that are not offered. A call may require fewer arguments than it did, but no others."""

    def required(item):
        call, _, names = item.removesuffix(")").partition("(")
        return call, set(names.split())

    requires = dict(required(item) for item in offered if item.startswith("requires "))

    def is_offered(item):
        if not item.startswith("requires "):
            return item in offered
        call, names = required(item)
        return call in requires and requires[call] <= names

    return [item for item in items if not is_offered(item)]


@pytest.fixture(scope="module")
def today():
    names = {
        item.split()[1] for commit in RELEASES for item in recorded(commit) if item.startswith("name ")
    }
    command = [sys.executable, "-W", "ignore::DeprecationWarning", surface.__file__, "-"]
    done = subprocess.run(command, input="\n".join(names), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return set(done.stdout.splitlines())


@pytest.mark.tooling
@pytest.mark.parametrize("commit", RELEASES)
def test_everything_that_a_release_offered_is_still_offered(commit, today):
    items, conflicts = recorded(commit), CONFLICTS.get(commit, [])
    kinds = {item.split()[0] for item in items}
    assert kinds >= {"name", "keyword", "flag", "route", "parameter", "field", "code", "metric", "setting"}
    lost = missing(items, today)
    assert [item for item in lost if not any(re.fullmatch(one, item) for one in conflicts)] == []
    assert [one for one in conflicts if not any(re.fullmatch(one, item) for item in lost)] == []


def test_the_named_tuples_of_the_last_release_keep_their_length():
    """Programs unpack them, so even a field with a default would break them."""
    items = "\n".join(item for item in recorded(RELEASES[-1]) if not re.match(OUTSIDE_THE_TUPLE, item))
    fields = Counter(re.findall(r"^positional ([\w.]+)\(", items, re.MULTILINE))
    lengths = {}
    for name in fields:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            found = pkgutil.resolve_name(name)
        if hasattr(found, "_fields"):
            lengths[name] = len(found._fields)
    assert "allsource.client.GroupState" in lengths
    assert lengths == {name: fields[name] for name in lengths}


def test_the_comparison_notices_a_lost_item_and_a_new_required_argument():
    items = ["flag allsource append --expected", "requires f(a b)", "requires g(a)", "requires h()"]
    assert missing(items, {"requires f(a)", "requires g(a b)"}) == [items[0], *items[2:]]
