"""An unprotected cluster that others can reach is rejected, and the suggested commands secure it."""

from pathlib import Path

import pytest

from allsource.cli import app


def test_the_suggested_commands_secure_an_open_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "shop.yaml"
    file.write_text(
        "cluster_name: shop\nsecret: long-enough\n"
        "nodes: [{id: n1, host: 10.0.0.1, port: 1, http_port: 2}]\n"
    )
    file.chmod(0o600)
    assert app.run(["config", "check", str(file)]) == app.USAGE
    told = capsys.readouterr().err
    assert "insecure" in told
    assert "`allsource certs init FILE`" in told

    assert app.run(["certs", "init", str(file)]) == 0
    tls = capsys.readouterr().out.partition("\ntls:\n")[2]
    assert app.run(["users", "add", str(file), "orders", "--role", "append"]) == 0
    auth = capsys.readouterr().err.partition("\nauth:\n")[2].partition("\n")[0]
    with file.open("a") as cluster:
        cluster.write(f"tls:\n{tls}\nauth:\n{auth}\n")
    assert app.run(["config", "check", str(file)]) == 0
    assert "INSECURE" not in capsys.readouterr().err
