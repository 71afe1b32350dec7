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


def versions(cli):
    return [json.loads(raw or "{}").get("schema_version") for raw in metadata(cli)]


@pytest.mark.parametrize("step", [1, -1], ids=["forth", "back"])
@pytest.mark.parametrize(
    ("other", "status"), [(("--schema-version", "schema_version"), 0), (("--type", "type"), 1)]
)
def test_a_labelled_event_is_stored_once(cli, other, status, step):
    text = lines(event(0, schema_version=2, labels=["customer:7"]))
    assert [cli.load(text, *options)[0] for options in ((), other)[::step]] == [0, status]
    assert len(cli.events()) == 1


@pytest.mark.parametrize("step", [1, -1], ids=["forth", "back"])
@pytest.mark.parametrize(("named", "status"), [((), 0), (("--type", "type"), 1)])
def test_the_key_version_can_have_the_schema_version(cli, named, status, step):
    text, both = lines(event(0, version=2)), (named, (*named, "--schema-version", "version"))
    assert [cli.load(text, *options)[0] for options in both[::step]] == [0, status]
    assert len(cli.events()) == 1


@pytest.mark.parametrize("rest", [{"total": 1}, {"data": 1}])
@pytest.mark.parametrize("step", [1, -1], ids=["old first", "new first"])
@pytest.mark.parametrize(
    ("field", "values", "old"), [("v", ["v"], None), ("v", ["v", 1], 1), ("schema_version", [1], 1)]
)
def test_only_newer_rows_have_a_version(cli, rest, step, field, values, old):
    row = {"order": "s", "type": "T", **rest}
    options = [word for value in values for word in ("--schema-version", value)]
    assert cli.load(lines(*[row, {**row, field: 2}][::step]), "--stream", "order", *options)[0] == 0
    assert versions(cli) == [old, 2][::step]


@pytest.mark.parametrize("options", [(), ("--type", "type")])
@pytest.mark.parametrize("other", [{"schema_version": 3}, {"metadata": {"schema_version": 3}}])
def test_two_versions_in_a_row_are_rejected(cli, options, other):
    row = event(0, v=2, **other) | ({"note": ""} if options else {})
    status, printed = cli.load(lines(row), *options, "--schema-version", "v")
    assert (status, "schema version" in printed, cli.events()) == (1, True, [])


def test_a_field_that_no_event_has_is_reported(cli):
    for run, expected in ((cli.load, 1), (cli.pipe, 0)):
        status, printed = run(lines(event(0)), "--schema-version", "typo")
        assert (status, "no event has the field 'typo'" in printed) == (expected, True)
    assert cli.load(lines(event(0)), "--schema-version", 1, "--schema-version", 2)[0] == 2


def test_null_in_the_metadata_is_not_a_version_and_other_values_are_rejected(cli):
    assert cli.load(lines(event(0, metadata={"schema_version": "3"})), "--schema-version", 2)[0] == 1
    assert (
        cli.load(lines(event(0, metadata={"a": 1, "schema_version": None})), "--schema-version", 2)[0] == 0
    )
    assert metadata(cli) == [b'{"schema_version":2,"a":1}']


def test_an_attribute_of_a_cloud_event_has_the_version(cli):
    row = {"specversion": "1.0", "id": "1", "source": "x", "type": "T", "subject": "s", "data": {}}
    assert cli.load(lines(row, {**row, "id": "2", "v": 2}), "--schema-version", "v")[0] == 0
    assert versions(cli) == [None, 2]


def test_a_repeat_with_a_version_does_not_advise_a_new_id(cli):
    text = lines(event(0, id="00000000-0000-4000-8000-000000000001"))
    cli.load(text)
    status, printed = cli.load(text, "--schema-version", 2)
    assert (status, "another schema version" in printed, "new id" in printed) == (0, True, False)


@pytest.mark.parametrize("step", [1, -1], ids=["forth", "back"])
def test_a_column_named_version_is_not_read_in_both_ways(cli, step):
    text, both = b"order,type,data,version\ns,T,{},2\n", ((), ("--schema-version", "version"))
    assert [cli.load(text, "--stream", "order", *options)[0] for options in both[::step]] == [0, 1]


def test_an_undated_event_with_labels_is_not_an_earlier_one_without(cli):
    for row in (event(0), event(0, labels=["a:1"])):
        assert cli.load(lines(row), "--new-events") == (0, "1 event imported\n")
    assert len(cli.events()) == 2
