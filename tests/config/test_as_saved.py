"""Config and secret files as editors save them and as people type them."""

import json
import os
from pathlib import Path

import pytest
import yaml

from allsource.config.file_permissions import exposures
from allsource.config.load import ConfigFault, load_settings
from tests.config.conftest import MINIMAL

SECRET = "correct horse"


def with_secret(written):
    return MINIMAL.replace(SECRET, written)


def with_data_dir(written):
    nodes = "nodes:\n- id: n1\n  host: localhost\n  port: 1\n  http_port: 2\n"
    return f"{MINIMAL.partition('nodes:')[0]}{nodes}  data_dir: {written}\n"


SAVED = {
    "byte order mark": MINIMAL.encode("utf-8-sig"),
    "UTF-16": MINIMAL.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16, big-endian": f"\ufeff{MINIMAL}".encode("utf-16-be"),
    "CR": MINIMAL.replace("\n", "\r").encode(),
    "tabs between tokens": MINIMAL.replace(": ", ":\t").replace("\n", "\t\n\t\n\t# note\n").encode(),
    "document markers": f"%YAML 1.2\n---\n{MINIMAL}...\n".encode(),
    "empty documents": f"---\n---\n{MINIMAL}---\n".encode(),
    "JSON with tabs": json.dumps(yaml.safe_load(MINIMAL), indent="\t").encode(),
    "merge keys": (
        "x-node: &node {host: 127.0.0.1, port: 9}\n" + MINIMAL.replace("host: 127.0.0.1", "<<: *node")
    ).encode(),
}


@pytest.mark.parametrize("form", SAVED)
def test_every_form_gives_the_same_settings(load, tmp_path, form):
    (tmp_path / "saved.yaml").write_bytes(SAVED[form])
    assert load_settings(tmp_path / "saved.yaml", {}) == load()


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32", "utf-32-be", "cp1252"])
def test_a_secret_in_another_encoding_is_never_read_as_another_secret(load, tmp_path, encoding):
    (tmp_path / "key").write_bytes((SECRET + "é" * (encoding == "cp1252")).encode(encoding))
    with pytest.raises(ConfigFault, match="UTF-8"):
        load(with_secret("{file: key}"), whole=True)


def test_the_first_merged_mapping_wins(load):
    text = "x-a: &a {level: debug}\nx-b: &b {level: error, format: json}\nlog: {<<: [*a, *b]}\n"
    assert (load(text).log.level, load(text).log.format) == ("debug", "json")


def test_words_in_any_case_and_values_from_the_environment(load):
    loaded = load(
        "insecure: True\nlog: {level: WARN}\nstorage: {backend: RocksDB}\npartitions: {env: N}\n"
        "http: {allowed_hosts: [a.example, b.example]}\n",
        env={"N": "8\n", "ALLSOURCE__DURABILITY": "OS\r"},
    )
    assert (loaded.insecure, loaded.log.level, loaded.storage.backend) == (True, "warning", "rocksdb")
    assert (loaded.partitions, loaded.durability) == (8, "os")
    assert loaded.http.allowed_hosts == ("a.example", "b.example")
    assert not load("insecure: Off\n").insecure


@pytest.mark.parametrize(
    ("text", "line", "cause"),
    [
        ("log:\n\tlevel: info\n", 8, "tab"),
        ("durability: \x07os\n", 7, "U+0007"),
        ("log:\n\xa0\xa0level: info\n", 8, "U+00A0"),
        ("partitions:\xa08\ndurability: os\n", 7, "U+00A0"),
        ("durability: \u201cos\u201d\n", 7, "\u201cos\u201d"),
        ("partitions: ${COUNT}\n", 7, "{env: COUNT}"),
        ("log: {level: ${LEVEL}}\n", 7, "{env: NAME}"),
        ("auth: {users_file: $CONF/users.yaml}\n", 7, "{env: CONF}"),
        ("storage:\n  dsn: postgresql://me:$PASSWORD@db/x\n", 8, "{env: NAME}"),
    ],
)
def test_an_error_names_its_cause(faults, text, line, cause):
    assert any(fault.line == line and cause in fault.message for fault in faults(text))


# -- variables


@pytest.mark.parametrize(
    "written",
    [
        "${THE_KEY}",
        '"${THE_KEY:-abc}"',
        "$THE_SECRET",
        "prod-$THE_KEY",
        "$(cat key)",
        "\u201cmy own key\u201d",
    ],
)
def test_a_secret_that_was_not_meant_literally_is_rejected_and_can_be_kept(load, faults, tmp_path, written):
    fault = next(fault for fault in faults(with_secret(written), whole=True) if fault.key == "secret")
    assert "{file: PATH}" in fault.message
    assert "THE_SECRET" not in fault.message
    text = written.strip('"')
    (tmp_path / "kept").write_text(text, "utf-8")
    kept = load(with_secret("{file: kept}"), whole=True)
    assert (kept.secret, len(kept.warnings)) == (text, 1)
    assert load(with_secret(f"{{literal: '{text}'}}"), whole=True).secret == text


@pytest.mark.parametrize("password", ["pa$sword-1", "$2b$12$AbCdEf", "x7$Q!k9$$zz", "$uperSecret1"])
def test_a_password_may_have_a_dollar_sign(load, password):
    assert load(with_secret(password), whole=True).secret == password


@pytest.mark.parametrize("quote", ['"', "'"])
def test_quotes_that_an_env_file_has_left_around_a_secret_get_a_warning(load, quote):
    loaded = load(env={"ALLSOURCE__SECRET": f"{quote}{SECRET}{quote}"})
    assert (loaded.secret, len(loaded.warnings)) == (f"{quote}{SECRET}{quote}", 1)


@pytest.mark.long
def test_a_config_with_far_too_many_values_is_rejected_before_its_end(faults):
    (fault,) = faults("".join(f"k{number}: v\n" for number in range(50_000)), whole=True)
    assert 0 < fault.line < 25_000


def test_trusted_proxies_can_be_a_yaml_list(load):
    loaded = load("http:\n  trusted_proxies:\n    - 10.0.0.0/8\n    - ::1\n")
    assert loaded.http.trusted_proxies == ("10.0.0.0/8", "::1")


def test_a_placeholder_that_the_environment_overrides_is_not_an_error(load):
    loaded = load(with_secret("${ALLSOURCE__SECRET}"), whole=True, env={"ALLSOURCE__SECRET": SECRET})
    assert (loaded.secret, loaded.warnings) == (SECRET, ())


@pytest.mark.parametrize("written", ["$HOME/data", "${STORE}/n1", "\u201cdata\u201d", "data\xa0"])
def test_a_mistyped_data_dir_is_rejected_unless_it_exists(load, faults, tmp_path, written):
    assert "nodes[0].data_dir" in [fault.key for fault in faults(with_data_dir(written), whole=True)]
    exact = load(with_data_dir(f"{{literal: '{written}'}}"), whole=True)
    (tmp_path / written).mkdir(parents=True)
    kept = load(with_data_dir(written), whole=True)
    assert kept.nodes[0].data_dir == exact.nodes[0].data_dir == tmp_path / written
    assert (len(kept.warnings), exact.warnings) == (1, ())


# -- padded secrets


@pytest.mark.parametrize("padded", [f"\ufeff{SECRET}", f"{SECRET} ", f"\t{SECRET}\xa0"])
def test_a_padded_secret_gives_the_same_settings_as_a_clean_one(load, tmp_path, padded):
    (tmp_path / "key").write_bytes(f"{padded}\r\n".encode())
    for loaded in (load(with_secret("{file: key}"), whole=True), load(env={"ALLSOURCE__SECRET": padded})):
        assert (loaded, loaded.warnings) == (load(), ())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_secret_file_without_padding_needs_no_second_secret(load, tmp_path, encoding):
    (tmp_path / "key").write_bytes(f"{SECRET}\r\n".encode(encoding))
    loaded = load(with_secret("{file: key}"), whole=True)
    assert (loaded, loaded.warnings) == (load(), ())


def test_padding_is_no_part_of_any_secret_during_a_rotation(load):
    secrets = {"SECRET": f"{SECRET} ", "PREVIOUS_SECRET": "the old one\n", "CLIENT_SECRET": " for clients"}
    loaded = load(env={f"ALLSOURCE__{name}": secret for name, secret in secrets.items()})
    assert [loaded.secret, loaded.previous_secret, loaded.client_secret] == [
        *map(str.strip, secrets.values())
    ]


# -- sizes and pipes


def test_endless_files_are_rejected(faults):
    with pytest.raises(ConfigFault, match="too large"):
        load_settings(Path("/dev/zero"), {})
    (fault,) = faults(with_secret("{file: /dev/zero}"), whole=True)
    assert "too large" in fault.message


def test_merge_keys_cannot_blow_a_small_file_up(faults):
    lines = [f"x-{i}: &m{i} {{k{i}: v, <<: *m{i - 1}}}" for i in range(1, 600)]
    (fault,) = faults("\n".join(["x-0: &m0 {k: v}", *lines]))
    assert "merge keys" in fault.message


def test_the_number_of_errors_is_bounded(faults):
    assert len(faults("".join(f"k{i}: v\n" for i in range(1000)))) == 100


def test_a_pipe_is_read_once_and_its_paths_start_at_the_current_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    read, write = os.pipe()
    os.write(write, MINIMAL.encode())
    os.close(write)
    try:
        assert load_settings(Path(f"/dev/fd/{read}"), {}).nodes[0].data_dir == tmp_path / "data/demo/n1"
    finally:
        os.close(read)
    os.mkfifo("fifo")
    assert exposures(tmp_path / "fifo") == []
