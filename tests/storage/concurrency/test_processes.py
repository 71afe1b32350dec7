"""Worker processes return every result in order, report their failures, and do not outlive their use."""

import os
import sys

import pytest

from allsource.storage.concurrency.processes import Workers, in_processes
from allsource.storage.model.errors import StorageFault

pytestmark = pytest.mark.process


def test_each_item_gives_its_results_in_order():
    results = list(in_processes(iter, ["abc", "", "xy", "z"], 2))
    assert sorted(results) == list("abcxyz")
    assert [each for each in results if each < "x"] == list("abc")


def test_a_worker_that_dies_is_an_error():
    with pytest.raises(OSError, match="status 3"):
        list(in_processes(os._exit, [3, 3], 2))


def test_the_error_of_the_work_is_raised():
    with pytest.raises(FileNotFoundError):
        list(in_processes(os.listdir, ["/absent"] * 2, 2))


def test_a_worker_that_has_finished_removes_its_temporary_files(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    keep = "(t := __import__('tempfile'), setattr(t, 'kept', t.TemporaryDirectory()), [t.kept.name])[2]"
    made = list(in_processes(eval, [keep] * 2, 2))
    assert [os.path.dirname(each) for each in made] == [str(tmp_path)] * 2
    assert list(tmp_path.iterdir()) == []


async def test_a_borrowed_worker_is_reused_until_it_fails():
    workers = Workers()
    try:
        async with workers.borrow() as worker:
            first = await worker.call(os.getpid)
        async with workers.borrow() as worker:
            assert await worker.call(os.getpid) == first
        with pytest.raises(StorageFault, match="FileNotFoundError"):
            async with workers.borrow() as worker:
                await worker.call(os.listdir, "/absent")
        with pytest.raises(ProcessLookupError):
            os.kill(first, 0)
    finally:
        workers.stop()


def test_closing_ends_the_workers():
    results = in_processes(iter, [iter(os.getpid, 0)] * 2, 2)
    worker = next(results)
    results.close()
    with pytest.raises(ProcessLookupError):
        os.kill(worker, 0)


@pytest.mark.parametrize(
    ("name", "value"),
    [("executable", os.devnull), ("executable", "false"), ("executable", None), ("frozen", True)],
)
def test_the_work_runs_in_this_process_if_no_worker_can_start(monkeypatch, name, value):
    monkeypatch.setattr(sys, name, value, raising=False)
    assert next(in_processes(iter, [iter(os.getpid, 0)] * 2, 2)) == os.getpid()
    assert list(in_processes(iter, ["ab", "c"], 2)) == list("abc")


def test_what_an_interpreter_prints_at_its_start_is_no_result(monkeypatch, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("print('Instrumented\\nby an agent', end='', flush=True)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    results = in_processes(iter, [iter(os.getpid, 0)] * 2, 2)
    assert next(results) != os.getpid()
    results.close()
