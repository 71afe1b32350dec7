"""The configuration reference matches the code: each key, its default, and its allowed values."""

import re
from pathlib import Path

import pytest

from allsource.config.fields import SettingField, all_settings, fields_of
from allsource.config.schema import NodeSettings
from allsource.config.values import (
    Count,
    Duration,
    File,
    Name,
    PeriodOrNever,
    Secret,
    Size,
    SizeOrAuto,
    Uuid,
)
from tests.examples import page

README = Path(__file__).resolve().parents[2] / "config" / "README.md"

COMPUTED = {
    "client_secret": "derived from `secret`",
    "previous_secret": "none",
    "previous_client_secret": "derived from `previous_secret`, if there is one",
    "cluster_id": "from the name",
    "replication_factor": "3, or the number of machines if fewer",
    "http.allowed_hosts": "none",
    "http.trusted_proxies": "none",
    "http.allowed_origins": "none",
    "storage.dsn": "none",
    "nodes[].data_dir": "`data/CLUSTER_NAME/ID`",
    "nodes[].zone": "none",
    "nodes[].processes": "one node",
    "tls.mode": "`require`",
    "auth.anonymous": "`refuse`",
    "listen": "each node's `host`",
    "http_listen": "the host of `listen`",
    "nodes[].listen": "the top-level `listen`, and `port`",
    "nodes[].http_listen": "the top-level `http_listen`, and `http_port`",
}
"""Computed defaults, which test_load.py checks."""


def expected_rows() -> list[tuple[str, str, str]]:
    knobs = [*all_settings(), *((f"nodes[].{key}", knob) for key, knob in fields_of(NodeSettings).items())]
    return [(key, default(key, knob), allowed(knob)) for key, knob in knobs]


def default(key: str, knob: SettingField) -> str:
    if key in COMPUTED:
        return COMPUTED[key]
    if isinstance(knob.kind, File):
        return "none"
    return "required" if knob.default is None else f"`{knob.kind.show(knob.default)}`"


def allowed(knob: SettingField) -> str:
    """The allowed values as the errors state them, shortened for a table."""
    match knob.kind:
        case SizeOrAuto(least, most):
            return f"auto, or size, {knob.kind.show(least)} to {knob.kind.show(most)}"
        case Size(least, most):
            return f"size, {knob.kind.show(least)} to {knob.kind.show(most)}"
        case PeriodOrNever(least, most):
            return f"time, {knob.kind.show(least)} to {knob.kind.show(most)}, or never"
        case Duration(least, most):
            return f"time, {knob.kind.show(least)} to {knob.kind.show(most)}"
        case Count(least, most):
            return f"{least} to {most}"
        case Secret(least, most):
            return f"secret, {least} to {most} characters"
        case Name():
            return "name"
        case Uuid():
            return "UUID"
    return knob.kind.allowed


@pytest.mark.completeness
def test_the_table_equals_the_schema() -> None:
    rows = re.findall(
        r"^\| `([a-z_.\[\]]+)` \| (.+?) \| (.+?) \| (.+) \|$", page("reference/configuration"), re.MULTILINE
    )
    assert [row[:3] for row in rows] == expected_rows()
    assert all(meaning.strip().endswith(".") for *_, meaning in rows)


@pytest.mark.completeness
def test_every_example_is_listed() -> None:
    text = README.read_text()
    assert [path.name for path in README.parent.glob("*.yaml") if f"({path.name})" not in text] == []
