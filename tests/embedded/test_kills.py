"""A service on a directory counts each event once, however often it is killed."""

import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from tests.seeds import draw_seed

pytestmark = pytest.mark.process

KILLS, ORDERS_PER_RUN = 3, 40


def test_commands_timers_and_a_read_model_take_effect_once(tmp_path):
    random, total = Random(draw_seed()), (KILLS + 1) * ORDERS_PER_RUN
    arguments = f"rocksdb://{tmp_path}/store", tmp_path / "shop.db", str(total)
    command = [sys.executable, Path(__file__).with_name("shop.py"), *arguments]
    for run in range(KILLS):
        last = run * ORDERS_PER_RUN + random.randrange(ORDERS_PER_RUN)
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            try:
                assert last in map(int, process.stdout)
            finally:
                process.kill()
        assert process.returncode == -signal.SIGKILL
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True, timeout=120)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        seen = sorted(database.execute("SELECT * FROM seen"))
    assert seen == [(kind, order) for kind in ("Placed", "Reminded") for order in range(total)]
