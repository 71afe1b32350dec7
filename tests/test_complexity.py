"""The functions that exceed ruff's limits on complexity and parameters are a list that may only shrink.

Each has a `noqa` comment, so ruff passes it. This test keeps such comments from spreading, and those
functions from growing. Split a function instead of adding it here.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.checkout import ROOT

pytestmark = pytest.mark.smoke

EXCEPTIONS = {
    "cli/bench/command.py bench C901": 14,
    "cli/bench/command.py bench PLR0913": 13,
    "cli/bench/command.py bench PLR0917": 13,
    "cli/events/find.py find PLR0917": 12,
    "cli/nodes/status.py _show_status C901": 14,
    "cli/transfer/exporter/tail.py tail PLR0913": 13,
    "cli/transfer/exporter/tail.py tail PLR0917": 13,
    "cluster/consensus/multiraft.py __init__ PLR0913": 14,
    "cluster/consensus/multiraft.py _collect C901": 13,
    "cluster/consensus/multiraft.py ready C901": 17,
    "cluster/shell/replica.py carry_out C901": 13,
    "cluster/transport/server.py __init__ PLR0913": 15,
    "examples/booking/app.py create_app C901": 15,
    "integration/test_timers.py test_timers_fire_once_and_never_early_while_leaders_are_killed C901": 13,
    "node/replica/member.py act C901": 15,
    "node/replica/scavenger.py __init__ PLR0913": 14,
    "node/requests/context.py __init__ PLR0917": 10,
    "node/requests/service.py __init__ PLR0913": 14,
    "node/requests/service.py accept PLR0917": 9,
    "node/requests/service.py partition_of_read C901": 17,
    "scripts/benchmarks/retention.py run PLR0917": 9,
    "sdk/client/client.py consumer PLR0913": 16,
    "sdk/client/consuming/attempts.py __init__ PLR0917": 9,
    "sdk/client/consuming/claim.py claim C901": 13,
    "storage/model/queries.py find_read PLR0917": 9,
    "storage/model/queries.py partition_read PLR0917": 11,
    "storage/model/queries.py stream_read PLR0917": 9,
    "storage/model/queries.py tag_read PLR0917": 9,
    "storage/postgres/failures.py explain C901": 13,
    "tests/node/http/test_http_reference.py tries C901": 14,
    "tests/node/observe/exposition.py _of_family C901": 13,
    "tests/node/requests/test_queue.py test_many_threads_lose_and_duplicate_nothing C901": 14,
    "tests/support/conditional_writers.py complaints C901": 14,
    "tests/toy_service.py answer C901": 13,
}
"""The file, the function and the rule, with the highest measure that the function may have."""


def violations() -> dict[str, int]:
    options = [
        "--select",
        "C901,PLR0913,PLR0917",
        "--ignore-noqa",
        "--exit-zero",
        "--output-format",
        "json",
    ]
    report = subprocess.check_output(
        [sys.executable, "-m", "ruff", "check", "--no-cache", *options], cwd=ROOT
    )
    found = {}
    for one in json.loads(report):
        path = Path(one["filename"])
        function = re.search(r"def (\w+)", path.read_text().splitlines()[one["location"]["row"] - 1])[1]
        measure = int(re.search(r"\((\d+) > ", one["message"])[1])
        name = f"{path.relative_to(ROOT)} {function} {one['code']}"
        found[name] = max(measure, found.get(name, 0))  # several classes of a file can have the method
    return found


@pytest.mark.completeness
def test_only_the_listed_functions_exceed_the_limits_and_none_has_grown() -> None:
    worse = {name: measure for name, measure in violations().items() if measure > EXCEPTIONS.get(name, 0)}
    assert worse == {}, "split the function; never raise or add an entry"
