"""Runs the benchmarks of docs/performance.md one after the other, and rewrites the page's tables.
It does the same for docs/reference/benchmarks.md.

It takes about 30 minutes on two cores, and needs an idle machine and compiled nodes (`scripts/compile`).
Each section is written when it has finished, and the README's figures follow the page. The tables of all
chosen sections are removed first, so an interrupted run leaves no old figures. A section that fails or
lacks a program says so on the page, and makes the exit status 1.

--only     Redo these sections. If the release or the machine is not the page's, each section says so.
--begin    With `--only`: begin a run in several parts. It records the machine, and removes all tables.
--long     More rounds and more data.
--quick    The smallest sizes, to check the commands. It writes to a copy, and accepts pure Python.
--into     Write to copies of the pages and the README in this directory.
--minutes  The time after which a command counts as failed. `--long` allows five times as much.
"""

import asyncio
import os
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from allsource.cli.output import echo_table, note
from allsource.node.compiled import loading
from scripts.benchmarks.manual.page import DETAILS, MACHINE, PAGE, Page, facts
from scripts.benchmarks.manual.sections import SECTIONS, Section
from scripts.benchmarks.shared import ROOT

PENDING = "**Not measured:** the run ended before this section was complete."
_CLEAN_UP_S = 20


async def execute(command: str, limit_s: float) -> tuple[str, str]:
    """Run a command as the page shows it. Returns its output, and what went wrong, if anything."""
    words = shlex.split(command)
    variables = dict(word.split("=", 1) for word in takewhile(lambda word: "=" in word, words))
    program, *arguments = words[len(variables) :]
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *(("-m", "allsource") if program == "allsource" else (program,)),
        *arguments,
        cwd=ROOT,
        # Without cached bytecode, which an installed package has, a restart would take seconds longer.
        env=os.environ | {"PYTHONDONTWRITEBYTECODE": ""} | variables,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,  # it gets one SIGINT, from here: a second would end its clean-up
    )
    try:
        output, _ = await asyncio.wait_for(process.communicate(), limit_s)
    except TimeoutError:
        return "", f"the command did not finish within {limit_s:g} s"
    finally:
        await _stop(process)
    return (
        output.decode(),
        f"the command ended with status {process.returncode}" if process.returncode else "",
    )


async def _stop(process: asyncio.subprocess.Process) -> None:
    for number in (signal.SIGINT, signal.SIGKILL):
        if process.returncode is None:
            with suppress(ProcessLookupError, TimeoutError):
                process.send_signal(number)
                await asyncio.wait_for(process.wait(), _CLEAN_UP_S)


async def measure(page: Page, name: str, size: str, limit_s: float, now: Mapping[str, str]) -> list[str]:
    """Run a section's commands and write its block. Returns what failed or was missing."""
    section, outputs = SECTIONS[name], []
    commands, problems = section.commands(size), section.lacks()
    for command in commands:
        note(f"== {name}: {command}")
        to_page = f" --page {shlex.quote(str(page.path))}" if section.view is None else ""
        output, problem = await execute(command + to_page, limit_s)
        note(output)
        outputs.append(output)
        problems += [problem] if problem else []
    if section.view is None:
        parts = [text for text in [page.read(name)] if text != PENDING]
    else:
        parts = _viewed(section, commands, outputs)
        parts += page.differences(now) if parts else []
    if not parts:
        problems = problems or ["the output lacks the expected figures"]
    if problems:
        parts.append(f"**{'Warning' if parts else 'Not measured'}:** {'; '.join(problems)}.")
    page.write(name, "\n\n".join(parts))
    return problems


def _viewed(section: Section, commands: Sequence[str], outputs: Sequence[str]) -> list[str]:
    """The commands and their figures, or nothing if the figures are not there."""
    try:
        figures = section.view(*outputs)
    except (LookupError, TypeError, ValueError) as error:  # a figure is null if no request finished
        note(f"cannot read the figures: {error!r}")
        return []
    return ["\n".join(["```text", *commands, "```"]), figures]


def copy_of_page(directory: Path) -> Path:
    """Copy the page, its details and the README, unless an earlier run has."""
    for source in (PAGE, DETAILS, ROOT / "README.md"):
        target = directory / source.relative_to(ROOT)
        if not target.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, target)
    return directory.resolve() / PAGE.relative_to(ROOT)


async def run(
    only: Sequence[str] = tuple(SECTIONS),
    begin: bool = False,
    long: bool = False,
    quick: bool = False,
    into: str = "",
    minutes: float = 15.0,
) -> int:
    if quick and long:
        raise SystemExit("--quick and --long exclude each other")
    if not quick and not loading.usable():
        raise SystemExit("the page is about compiled nodes: run scripts/compile, and unset ALLSOURCE_PURE")
    into = into or (tempfile.mkdtemp(prefix="allsource-manual-") if quick else "")
    page, names = Page(copy_of_page(Path(into)) if into else PAGE), [n for n in SECTIONS if n in only]
    removed = list(SECTIONS) if begin else names
    page.check(MACHINE, *removed)
    now, rows = facts(), []
    for name in removed:
        page.write(name, PENDING)
    for name in names:
        for problem in SECTIONS[name].lacks():
            note(f"{name} will be incomplete: {problem}")
    if len(removed) == len(SECTIONS):
        page.record(now)
    size, limit_s = "quick" if quick else "long" if long else "usual", 60 * minutes * (5 if long else 1)
    for name in names:
        begun = time.monotonic()
        problems = await measure(page, name, size, limit_s, now)
        rows.append((name, f"{time.monotonic() - begun:.0f}", "; ".join(problems) or "written"))
        note("== {}, after {} s: {}".format(*rows[-1]))
    echo_table(str(page.path), ("section", "seconds", "result"), rows)
    if failed := [name for name, _, result in rows if result != "written"]:
        note(
            f"{len(failed)} of {len(rows)} sections are not complete. Redo them: --only {' '.join(failed)}"
        )
    return int(bool(failed))
