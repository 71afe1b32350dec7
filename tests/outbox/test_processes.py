"""The relay as a command, and in a worker."""

import json
import os
import signal
import subprocess
import sys
from contextlib import closing
from typing import Any

import pytest

from allsource.cli.app import run
from allsource.cli.targets import SECRET_VARIABLE
from allsource.client import Client, InvalidRequest, NewEvent
from allsource.testing.node import MemoryNode
from allsource.worker import run_worker
from tests.outbox.shop import OUTBOX, Shop
from tests.waiting import DEADLINE_S, until


@pytest.mark.parametrize("is_blocking", [False, True])
def test_a_worker_relays_with_the_client_of_its_consumer(
    sqlite: Shop, node: MemoryNode, is_blocking: bool
) -> None:
    def stop(*_: Any) -> None:
        os.kill(os.getpid(), signal.SIGTERM)

    async def stop_async(*_: Any) -> None:
        stop()

    client = (node.blocking_client if is_blocking else node.client)(timeout_s=60)
    sqlite.append("order-1", "Placed")
    consumer = client.consumer("stopper")(stop if is_blocking else stop_async)
    assert run_worker([consumer], relay=sqlite.url, stop_timeout_s=DEADLINE_S) == 0
    assert sqlite.rows() == 0


def test_a_worker_without_a_consumer_has_no_client_for_a_relay(sqlite: Shop) -> None:
    class Idle:
        run = stop = print

    with pytest.raises(InvalidRequest, match="allsource relay"):
        run_worker([Idle()], relay=sqlite.url)


def test_a_failed_login_is_logged_without_the_password(
    postgres: Shop, node: MemoryNode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(SECRET_VARIABLE, node.secret)
    url = postgres.url.replace("postgres@", "nobody:hunter2@")
    assert run(["relay", url, "--node", node.address, "--timeout", "60", "--log-level", "debug"]) == 1
    log = capsys.readouterr().err
    assert "correct the connection string" in log
    assert "hunter2" not in log


async def test_a_relay_takes_over_from_a_paused_one(
    postgres: Shop, node: MemoryNode, client: Client
) -> None:
    command = [sys.executable, "-m", "allsource", "relay", postgres.url, "--node", node.address]
    command += ["--timeout", "60", "--log-format", "json", "--stop-timeout", "200s"]
    environment = {**os.environ, SECRET_VARIABLE: node.secret}
    with closing(postgres.connect()) as connection:
        for number in range(200):
            OUTBOX.append(connection, f"order-{number % 5}", NewEvent.json("Counted", number))
        connection.commit()
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE) as first:  # noqa: ASYNC220
        try:
            await until(lambda: first.poll() is not None or postgres.rows() < 200)
            first.send_signal(signal.SIGSTOP)
            postgres.append("order-1", NewEvent.json("Counted", 200))
            await postgres.drain(client)
            first.send_signal(signal.SIGCONT)
            postgres.append("order-2", NewEvent.json("Counted", 201))
            await until(lambda: first.poll() is not None or not postgres.rows())
            first.terminate()
            log = first.communicate(timeout=DEADLINE_S)[1]
        finally:
            first.kill()
    assert first.returncode == 0, log
    assert "this relay is active" in [json.loads(line)["event"] for line in log.splitlines()]
    assert [event.json() async for event in client.scan(prefix="order-", ordered=True)] == list(range(202))
