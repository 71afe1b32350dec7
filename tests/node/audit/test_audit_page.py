"""`docs/operating/audit.md` shows the real output of its command, and states the real limits."""

import json
import re
import shlex
import urllib.error
import urllib.request

import pytest
import structlog

from allsource.cli.app import run
from allsource.node.audit.trail import AT_ONCE, EVERY_S, WAITING_MAX
from allsource.node.observe.audit import KINDS
from allsource.testing.node import MemoryNode
from tests.examples import fenced, page

PAGE = page("operating/audit")


def test_the_command_prints_lines_like_the_documented_ones(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    (command,), (shown,) = fenced(PAGE, "sh"), fenced(PAGE, "text")
    program, *arguments = shlex.split(command)
    assert program == "allsource"
    with MemoryNode() as node:
        monkeypatch.setenv("ALLSOURCE_SECRET", node.secret)
        _act(node)
        assert run([*arguments, "--node", node.address]) == 0
    (line,) = capsys.readouterr().out.splitlines()
    assert _shape(line) == _shape(shown)


def _act(node: MemoryNode) -> None:
    """Attempt an action as an operator, and wait for its audit record."""
    request = urllib.request.Request(f"{node.http}/v1/checkpoints/daily", method="DELETE")
    with pytest.raises(urllib.error.HTTPError) as refused:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request)
    refused.value.close()
    with node.blocking_client() as client, client.subscribe(stream="$audit") as events:
        next(iter(events))


def _shape(line: str) -> tuple[int, list[str]]:
    """Return the number of columns, and the keys of the data."""
    columns = line.split("\t")
    return len(columns), list(json.loads(columns[-1]))


@pytest.mark.completeness
def test_the_table_lists_every_record_type() -> None:
    assert re.findall(r"^\| `(\w+)`", PAGE, re.MULTILINE) == list(KINDS)


def test_the_documented_limits_match_the_code() -> None:
    assert f"keeps {WAITING_MAX} records in memory" in " ".join(PAGE.split())
    assert (AT_ONCE, 60 / EVERY_S) == (100, 2)
    assert f"stores {AT_ONCE} records at once, and then two a minute" in PAGE
