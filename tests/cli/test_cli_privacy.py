"""Commands write private files, do not take an empty argument for "all", and keep secrets out of reprs."""

import os
import stat

import click
import pytest

from allsource.cli import app
from allsource.cli.targets import Target
from allsource.cli.web import Web
from allsource.cluster.protocol.user_proof import AccessToken, OpenedProof
from allsource.node.http.app import Administration
from tests.support.imports import NAMED, cli, lines

__all__ = ["cli"]


@pytest.mark.parametrize("form", ["jsonl", "parquet"])
def test_an_export_is_private_whatever_the_umask(cli, tmp_path, form):
    assert cli.load(lines({"who": "s", "what": "T"}), *NAMED)[0] == 0
    (folder := tmp_path / "exports").mkdir()
    os.umask(0)
    assert cli("export", "--format", form, folder / "events")[0] == 0
    assert os.umask(0) == 0
    modes = {path: stat.S_IMODE(path.stat().st_mode) for path in folder.rglob("*")}
    assert modes
    assert modes == {path: 0o700 if path.is_dir() else 0o600 for path in modes}


@pytest.mark.parametrize(("name", "mode"), [("extract", 0o600), ("node", 0o600), ("worker", 0o644)])
def test_only_an_applications_code_keeps_the_umask(monkeypatch, tmp_path, name, mode):
    command = click.Command(name, callback=(tmp_path / "file").touch)
    monkeypatch.setattr(app, "_load", lambda _: command)
    os.umask(0o022)
    assert app.run([name]) == 0
    assert stat.S_IMODE((tmp_path / "file").stat().st_mode) == mode


@pytest.mark.parametrize(
    "arguments",
    [
        ("export", "-", "--prefix", ""),
        ("read", "--prefix="),
        ("tail", "--prefix", "a", "--prefix", ""),
        ("timers", "--prefix", ""),
        ("streams", ""),
        ("groups", "replay", "g", "--stream", ""),
        ("retention", "set", "", "--max-count", "1", "--yes"),
        ("read", "allsource://hunter2@host", ""),
    ],
    ids=" ".join,
)
def test_an_empty_argument_is_refused(cli, arguments):
    status, printed = cli(*arguments)
    assert (status, "empty" in printed, "hunter2" in printed) == (2, True, False)


def test_the_first_page_is_after_an_empty_name(cli):
    assert cli("streams", "--after", "")[0] == cli("streams", "--after=")[0] == 0


def test_no_repr_shows_a_secret():
    secret = "hunter2"
    web = Web(None, secret, secret, secret)
    target = Target((f"postgresql://a:{secret}@db",), secret, web=web, previous_secret=secret)
    token, proof = AccessToken("ada", secret.encode()), OpenedProof([], secret, "ada", secret)
    assert secret not in repr([target, token, proof, Administration(secrets=[secret])])
