"""A process of the previous release and one of today's code use the same database."""

import asyncio
import sys
from contextlib import ExitStack, closing
from subprocess import PIPE, Popen

import psycopg
import pytest

from allsource import open_repository
from tests.releases.builds import PREVIOUS, PROGRAMS, build_of
from tests.support.postgres import sql, wait_for
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.postgres, pytest.mark.process]


def test_both_write_the_same_streams_and_share_a_group_through_a_crash(postgres_server):
    postgres_server.psql("CREATE DATABASE beside")
    url = postgres_server.dsn.replace("/postgres?", "/beside?")
    sql(url, "CREATE TABLE public.applied (event text, member text, number serial)")

    def wait_for_members(count):
        newest = sql(url, "SELECT coalesce(max(number), 0) FROM public.applied")
        wait_for(url, f"SELECT count(DISTINCT member) FROM public.applied WHERE number > {newest}", count)

    processes, acknowledged = {}, []
    with ExitStack() as stack:
        for name, python in (("old", build_of(PREVIOUS).python), ("new", [sys.executable])):
            command = [*python, PROGRAMS / "write_and_count.py", url, name]
            processes[name] = stack.enter_context(Popen(command, stdin=PIPE, stdout=PIPE, text=True))
            stack.callback(processes[name].kill)
            wait_for_members(len(processes))
        with closing(psycopg.connect(url)) as blocker:  # so that the crash interrupts appends
            blocker.execute("LOCK allsource.event_streams IN EXCLUSIVE MODE")
            wait_for(url, "SELECT count(*) > 1 FROM pg_locks WHERE NOT granted", True)
            postgres_server.stop(gently=False)
        postgres_server.start()
        wait_for_members(2)
        for name, process in processes.items():
            print(file=process.stdin, flush=True)
            acknowledged += [f"{name} {number}" for number in range(int(process.stdout.readline()))]
        wait_for(url, "SELECT count(DISTINCT event) FROM public.applied", len(acknowledged))
        for process in processes.values():
            process.stdin.close()
        assert [process.wait(DEADLINE_S) for process in processes.values()] == [0, 0]
    stored = sql(url, "SELECT array_agg(payload #>> '{}') FROM events WHERE event_type = 'T'")
    applied = sql(url, "SELECT array_agg(event) FROM public.applied")
    assert sorted(stored) == sorted(applied) == sorted(acknowledged)
    assert sql(url, "SELECT bool_and(health_status = 'HEALTHY') FROM stream_health")


APPEND_AND_DELETE = """
import asyncio, sys
from allsource import NewEvent, open_repository

async def main():
    async with open_repository(sys.argv[1]) as running:
        await running.append("a", NewEvent.json("T"))
        print(flush=True)
        sys.stdin.readline()
        async with open_repository(sys.argv[1]) as restarted:
            for events in (running, restarted):
                await events.append("a", NewEvent.json("T"), labels=["x"])
                await events.delete("a")

asyncio.run(main())
"""


def test_the_previous_release_runs_and_restarts_after_a_migration(postgres_url):
    command = [*build_of(PREVIOUS).python, "-c", APPEND_AND_DELETE, postgres_url]
    with ExitStack() as stack:
        old = stack.enter_context(Popen(command, stdin=PIPE, stdout=PIPE, text=True))
        stack.callback(old.kill)
        assert old.stdout.readline()
        assert sql(postgres_url, "SELECT to_regclass('deleted_parts')") is None
        asyncio.run(open_repository(postgres_url).migrate())
        assert sql(postgres_url, "SELECT count(*) FROM deleted_parts") == 0
        old.stdin.close()
        assert old.wait(DEADLINE_S) == 0
    assert sql(postgres_url, "SELECT count(*) FROM deleted_parts WHERE event_types = '{T}'") == 3
