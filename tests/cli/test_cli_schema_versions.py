"""The schema version in `append`, `read`, `tail` and `import`."""

import json

import pytest

from tests.support.imports import cli, event, lines
from tests.typed.orders import OrderPlaced, order_types

__all__ = ["cli"]


def metadata(cli):
    return [one.metadata for one in cli.events()]


def test_python_does_not_upcast_what_the_command_appends_with_its_version(cli):
    data, options = '{"total": 10, "currency": "USD"}', ("--type", "OrderPlaced", "--schema-version", 2)
    assert cli("append", "s", data, *options, "--metadata", '{"n": 1.50}')[0] == 0
    assert metadata(cli) == [b'{"schema_version":2,"n": 1.50}']
    assert order_types(require_version=True).to_value(cli.events()[0]) == OrderPlaced(10, "USD")


def test_a_line_has_its_own_version_or_that_of_the_option(cli):
    given = [{}, {"schema_version": 3}, {"metadata": {"schema_version": 2}}, {"metadata": {}}]
    text = lines(*({"type": "T", "data": 0, **more} for more in given)).decode()
    assert cli("append", "s", text, "--lines", "--schema-version", 1)[0] == 0
    assert [json.loads(raw) for raw in metadata(cli)] == [{"schema_version": n} for n in (1, 3, 2, 1)]


@pytest.mark.parametrize("other", ["[1]", '{"schema_version": 3}'])
def test_metadata_that_cannot_take_the_version_is_rejected(cli, other):
    assert cli("append", "s", "{}", "--schema-version", 2, "--metadata", other)[0] != 0
    assert cli.load(lines(event(0, schema_version=2, metadata=json.loads(other))))[0] == 1
    assert cli.events() == []


@pytest.mark.parametrize("version", [0, -1, 1.5, True, "two"])
def test_an_invalid_version_is_rejected(cli, version):
    assert cli.load(lines(event(0), event(1, schema_version=version)))[0] == 1
    assert cli.load(lines(event(0)), "--schema-version", version)[0] != 0
    assert cli.events() == []


@pytest.mark.parametrize("command", [("read", "s"), ("tail",)])
def test_json_output_has_the_version_and_can_be_imported(cli, command):
    others = [None, {"schema_version": "2"}, ["schema_version"]]
    cli.load(lines(event(0, schema_version=2), *(event(0, metadata=other) for other in others)))
    shown = [json.loads(line) for line in cli(*command, "--json")[1].splitlines()]
    assert [one.get("schema_version") for one in shown] == [2, None, None, None]
    assert cli.load(lines(*({**one, "stream": "t", "id": None} for one in shown)))[0] == 0
    assert [one.json() for one in cli.events("t")] == [0] * 4
    assert json.loads(cli.events("t")[0].metadata) == {"schema_version": 2}


def test_a_repeat_that_adds_the_version_stores_nothing_twice(cli):
    assert cli.load(lines(event(0)))[0] == 0
    assert cli.load(lines(event(0), event(1)), "--schema-version", 2)[0] == 0
    assert metadata(cli) == [b"", b'{"schema_version":2}']


def test_an_edited_file_is_recognized_although_its_events_got_a_version(cli):
    assert cli.load(lines(event(0), event(1)), "--schema-version", 2)[0] == 0
    assert cli.load(lines(event(0), event(2), event(1)), "--schema-version", 2)[0] == 1
    assert cli.data() == [0, 1]


def test_a_column_has_the_version(cli):
    text, options = b"order,type,data,v\ns,T,{},2\ns,T,[],\n", ("--stream", "order")
    assert cli.load(text, *options, "--schema-version", "v")[0] == 0
    assert cli.load(text, *options)[0] == 1
    assert metadata(cli) == [b'{"schema_version":2}', b""]


def test_a_foreign_field_of_that_name_stays_data(cli):
    row = {"order": "s", "type": "T", "data": 0, "schema_version": 2}
    status, printed = cli.load(lines(row), "--stream", "order")
    assert (status, "--schema-version" in printed, cli.data(), metadata(cli)) == (0, True, [row], [b""])
    assert cli.load(lines(row), "--stream", "order", "--schema-version", "schema_version")[0] == 1


def test_an_export_rejects_the_option(cli, tmp_path):
    cli.load(lines(event(0)))
    assert cli("export", tmp_path / "export")[0] == 0
    status, printed = cli("import", tmp_path / "export", "--schema-version", 2)
    assert (status, "--schema-version" in printed) == (1, True)
