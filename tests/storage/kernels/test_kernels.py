"""The C kernels give the results and errors of their twins, and an installation without them works."""

import os
import shutil
import subprocess
import sys
import sysconfig
import tracemalloc
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import zstandard

from allsource.storage import kernels
from allsource.storage.model.chunks import pack_chunks
from allsource.storage.model.events import NewEvent
from allsource.storage.model.reads.pages import ChunkSlice, PartitionPage
from tests.seeds import draw_seed
from tests.storage.kernels import comparison

HAS_COMPILER = bool(shutil.which("gcc")) and Path(sysconfig.get_path("include"), "Python.h").exists()
needs_compiler = pytest.mark.skipif(
    not (HAS_COMPILER or os.environ.get("CI_TOOLS_REQUIRED")), reason="needs gcc and Python's headers"
)
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="preloads GCC's sanitizer")
ROUNDS = 150


@pytest.fixture
def native():
    return import_module("allsource.storage.kernels._native")


@needs_compiler
def test_the_extension_runs_unless_the_variable_selects_the_twins(monkeypatch, native):
    assert kernels.IS_NATIVE or os.environ.get(kernels.VARIABLE) == "python", kernels.DESCRIPTION
    monkeypatch.delenv(kernels.VARIABLE, raising=False)
    assert kernels._selected() == (native, f"C ({native.INSTRUCTIONS})")
    monkeypatch.setenv(kernels.VARIABLE, "python")
    assert kernels._selected()[0] is kernels.twins


@pytest.mark.parametrize(
    ("imported", "reason"),
    [
        (ModuleNotFoundError(), "without a C compiler"),
        (ImportError("undefined symbol"), "undefined symbol"),
        (SimpleNamespace(INTERFACE=0), "outdated"),
    ],
)
def test_the_twins_replace_an_extension_that_cannot_run(monkeypatch, imported, reason):
    def import_module(name):
        if isinstance(imported, Exception):
            raise imported
        return imported

    monkeypatch.delenv(kernels.VARIABLE, raising=False)
    monkeypatch.setattr(kernels, "import_module", import_module)
    module, description = kernels._selected()
    assert module is kernels.twins
    assert reason in description


@needs_compiler
@pytest.mark.parametrize("name", comparison.PROPERTIES)
def test_a_kernel_agrees_with_its_twin(native, name):
    assert comparison.run(native, name, draw_seed(), ROUNDS) == ROUNDS


@needs_compiler
def test_json_is_validated_alike_at_every_depth_and_for_every_pair_of_bytes(native):
    for depth in range(60, 70):
        for text in (b"[" * depth + b"1" + b"]" * depth, b'{"a":' * depth + b"[1" + b"}" * (depth + 1)):
            comparison.agree(native, "is_json", text)
    for pair in map(int.to_bytes, range(1 << 16), [2] * (1 << 16), strict=False):
        for text in (pair, b'"%b\x80"' % pair, b'"%b%b"' % (pair, b"x" * 16)):
            assert native.is_json(text) == kernels.twins.is_json(text), text


@pytest.mark.parametrize("unpack", [PartitionPage.events, PartitionPage.batch])
def test_an_exception_that_interrupts_decompression_reaches_the_caller(monkeypatch, unpack):
    """A signal handler raises only once, so a second attempt would hide a task's time limit."""
    (chunk,) = pack_chunks([NewEvent.json("Noted", "x" * 20_000)], compress=True)
    page = PartitionPage(0, 1, 2, True, (ChunkSlice("s", 1, 1, 0, 1, 0, 1, chunk),))
    interrupted = mock.Mock(side_effect=[TimeoutError, chunk.raw_size])
    monkeypatch.setattr(zstandard, "frame_content_size", interrupted)
    with pytest.raises(TimeoutError):
        unpack(page)


@needs_compiler
def test_the_kernels_keep_no_memory(native):
    def held_after_a_run():
        for name in comparison.PROPERTIES:
            comparison.run(native, name, 1, 12)
        comparison.gc.collect()
        here = tracemalloc.Filter(True, comparison.__file__)
        return len(tracemalloc.take_snapshot().filter_traces([here]).traces)

    was_tracing = tracemalloc.is_tracing()
    tracemalloc.start()
    try:
        first, *_, last = [held_after_a_run() for _ in range(3)]
    finally:
        if not was_tracing:
            tracemalloc.stop()
    assert last - first < 12


@needs_compiler
@needs_linux
@pytest.mark.tooling
@pytest.mark.parametrize("options", [(), ("-DALLSOURCE_PORTABLE",)], ids=["vectors", "portable"])
def test_the_sanitizers_find_nothing(tmp_path, options):
    names = list(comparison.PROPERTIES)[: 1 if options else None]
    assert comparison.run_with_sanitizers(tmp_path, draw_seed(), ROUNDS, float("inf"), names, *options) == 0


@needs_compiler
@pytest.mark.tooling
def test_the_static_analyzer_finds_nothing(tmp_path):
    assert comparison.build(tmp_path, "-fanalyzer").exists()


@pytest.mark.process
def test_the_model_passes_its_tests_with_the_twins():
    files = [f"tests/storage/model/test_{name}.py" for name in ("batches", "chunks", "events")]
    files.append("tests/storage/model/appends/test_append.py")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *files]
    environment = os.environ | {kernels.VARIABLE: "python"}
    done = subprocess.run(command, cwd=comparison.ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
