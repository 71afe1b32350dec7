"""Fixtures that write a config file, load it, and return its errors."""

from collections.abc import Callable, Mapping
from pathlib import Path
from textwrap import dedent

import pytest

from allsource.config.load import ConfigFault, Fault, load_settings
from allsource.config.schema import Settings

MINIMAL = """\
cluster_name: demo
secret: correct horse
nodes:
  - {id: n1, host: 127.0.0.1, port: 7001, http_port: 8001}
  - {id: n2, host: 127.0.0.1, port: 7002, http_port: 8002}
  - {id: n3, host: 127.0.0.1, port: 7003, http_port: 8003}
"""
"""Six lines, so the text that a test appends starts at line 7."""

REACHABLE = {"ALLSOURCE__INSECURE": "true"}
"""An environment that allows nodes on addresses that other machines can reach."""

Load = Callable[..., Settings]
Faults = Callable[..., list[Fault]]


@pytest.fixture
def minimal() -> str:
    return MINIMAL


@pytest.fixture
def load(tmp_path: Path) -> Load:
    """`load(text)` returns the settings. `text` is appended to the minimal file unless `whole` is set."""

    def load_text(
        text: str = "",
        *,
        whole: bool = False,
        env: Mapping[str, str] | None = None,
        overrides: Mapping[str, str] | None = None,
    ) -> Settings:
        path = tmp_path / "cluster.yaml"
        path.write_text(dedent(text) if whole else MINIMAL + dedent(text), encoding="utf-8")
        return load_settings(path, env or {}, overrides)

    return load_text


@pytest.fixture
def faults(load: Load) -> Faults:
    """Like `load`, but for an invalid text. Returns its errors."""

    def faults_of(text: str = "", **arguments: object) -> list[Fault]:
        with pytest.raises(ConfigFault) as caught:
            load(text, **arguments)
        return caught.value.faults

    return faults_of
