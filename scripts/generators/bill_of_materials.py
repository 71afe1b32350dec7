"""Prints allsource's software bill of materials in CycloneDX 1.6 (JSON).

It lists each package that `requirements.lock` pins for this machine, with its declared licence and the
SHA-256 of each file of its release. `scope` is `required` for runtime dependencies, `optional` for those of
extras, and `excluded` for build and development tools. Code that a package bundles, such as RocksDB in
rocksdict, is not listed.

If a licence is not in `ALLOWED`, the script writes nothing and exits with status 1: review the licence
first.
"""

import argparse
import json
import re
import sys
from collections.abc import Iterable, Iterator
from importlib.metadata import distribution, requires
from pathlib import Path
from typing import Any, NamedTuple

from packaging.licenses import InvalidLicenseExpression, canonicalize_license_expression
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from allsource.config.version import VERSION

TEST_EXTRAS = {"dev", "integrations"}
"""The extras that add no feature. `integrations` is the part of `dev` whose lower bounds are tested."""
LOCK = Path(__file__).resolve().parents[1] / "locks" / "requirements.lock"
ALLOWED = frozenset(
    {
        *("Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "MIT", "MIT-0", "PSF-2.0", "Unlicense"),
        "MPL-2.0",  # its copyleft applies only to changes of its own files
        "ZPL-2.1",  # like BSD-3-Clause, and changed files must say so
    }
)
"""SPDX identifiers of licences that require only a notice."""
FOR_TESTS = dict.fromkeys(("psycopg", "psycopg-binary", "psycopg-pool"), "LGPL-3.0-only")
"""Packages with another licence, which only `TEST_EXTRAS` may name: allsource accepts their objects."""
_BY_CLASSIFIER = {
    "License :: OSI Approved :: Apache Software License": "Apache-2.0",
    "License :: OSI Approved :: MIT License": "MIT",
    "License :: OSI Approved :: Mozilla Public License 2.0 (MPL 2.0)": "MPL-2.0",
}
"""For packages that declare no SPDX expression. Other classifiers do not identify a single licence."""
_BY_PACKAGE = dict.fromkeys(
    (
        *("cronsim", "itsdangerous", "jinja2", "lz4", "nodeenv"),
        *("pg8000", "pytest-django", "sqlparse", "webencodings"),
    ),
    "BSD-3-Clause",
)
"""For packages whose metadata is ambiguous, the licence that their licence file contains."""


class Material(NamedTuple):
    """A package as it is pinned and installed."""

    name: str
    version: str
    licence: str
    """An SPDX expression, or the package's own text if it has none."""
    hashes: list[str]

    @property
    def is_allowed(self) -> bool:
        """Whether each licence that it names is allowed."""
        named = set(re.findall(r"[^\s()]+", self.licence)) - {"AND", "OR"}
        if FOR_TESTS.get(self.name) == self.licence:
            extras = set(distribution("allsource").metadata.get_all("Provides-Extra") or ()) - TEST_EXTRAS
            return self.name not in needed_by("allsource", extras)
        return bool(named) and named <= ALLOWED


def pinned(lock: str) -> Iterator[Material]:
    """The packages of a lock that are for this machine; each must be installed."""
    for line in lock.replace("\\\n", " ").splitlines():
        pin, *hashes = re.split(r"\s+--hash=sha256:", line.partition("#")[0].strip())
        if not pin:
            continue
        requirement = Requirement(pin)
        if requirement.marker is None or requirement.marker.evaluate():
            found = distribution(requirement.name)
            yield Material(canonicalize_name(found.name), found.version, licence_of(found.name), hashes)


def licence_of(name: str) -> str:
    """The licence of an installed package, in the form that `Material` uses."""
    metadata = distribution(name).metadata
    text = (
        metadata.get("License-Expression")
        or _BY_PACKAGE.get(canonicalize_name(name))
        or metadata.get("License", "")
    )
    try:
        return canonicalize_license_expression(text)
    except InvalidLicenseExpression:
        classifiers = metadata.get_all("Classifier") or ()
        known = [_BY_CLASSIFIER[one] for one in classifiers if one in _BY_CLASSIFIER]
        return " AND ".join(known) or text.partition("\n")[0] or "not declared"


def needed_by(name: str, extras: Iterable[str] = ()) -> set[str]:
    """The installed direct and transitive dependencies of a package."""
    todo, seen = [(name, extra) for extra in ("", *extras)], set()
    while todo:
        one, extra = todo.pop()
        if (one, extra) in seen:
            continue
        seen.add((one, extra))
        for asked in map(Requirement, requires(one) or ()):
            if asked.marker is None or asked.marker.evaluate({"extra": extra}):
                todo += [(canonicalize_name(asked.name), more) for more in ("", *asked.extras)]
    return {one for one, _ in seen}


def bill(materials: Iterable[Material]) -> dict[str, Any]:
    """The bill of materials. The same packages always give the same result."""
    required, optional = needed_by("allsource"), needed_by("allsource", ["all"])
    scopes = {**dict.fromkeys(optional, "optional"), **dict.fromkeys(required, "required")}
    root = _component("application", "allsource", VERSION, licence_of("allsource"))
    return {
        "$schema": "http://cyclonedx.org/schema/bom-1.6.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": root},
        "components": [
            {
                **_component("library", one.name, one.version, one.licence),
                "scope": scopes.get(one.name, "excluded"),
                "hashes": [{"alg": "SHA-256", "content": content} for content in one.hashes],
            }
            for one in materials
        ],
    }


def _component(kind: str, name: str, version: str, licence: str) -> dict[str, Any]:
    purl = f"pkg:pypi/{name}@{version}"
    is_one = " " not in licence
    named = {"license": {"id": licence}} if is_one else {"expression": licence}
    return {
        "type": kind,
        "bom-ref": purl,
        "name": name,
        "version": version,
        "purl": purl,
        "licenses": [named],
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bill-of-materials", description=__doc__.split("\n\n")[0])
    parser.add_argument("--out", type=Path, metavar="FILE", help="write it there instead of printing it")
    options = parser.parse_args()
    materials = list(pinned(LOCK.read_text()))
    if strange := [one for one in materials if not one.is_allowed]:
        for one in strange:
            print(f"{one.name} {one.version}: licence {one.licence}", file=sys.stderr)
        print(f"review these licences, then add them to ALLOWED in {Path(__file__).name}", file=sys.stderr)
        return 1
    text = json.dumps(bill(materials), indent=2) + "\n"
    if options.out is None:
        sys.stdout.write(text)
    else:
        options.out.write_text(text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
