"""Draws the steps of a seed, and runs them with the oracle after each."""

import asyncio
import logging
import shutil
import tempfile
import traceback
from ast import literal_eval
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, nullcontext
from itertools import chain
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

from allsource.storage.concurrency.event_loop import new_event_loop
from tests.lifecycle import (  # noqa: F401 (they add to `STEPS`)
    disk_steps,
    namespace_command_steps,
    namespace_steps,
    oracle,
    read_model_steps,
    repair_steps,
    schedule_steps,
    snapshot_steps,
    team_erasure_steps,
    undo_steps,
    user_steps,
)
from tests.lifecycle.machines import Clocks, InProcess, Processes
from tests.lifecycle.standalone import new_standalone
from tests.lifecycle.steps import STEPS, NotApplicable
from tests.lifecycle.world import Violation, World
from tests.storage.postgres_server import PostgresServer

STANDALONE = ("database", "directory")
"""The backends that begin without nodes."""
LENGTH = 40
OPENING = ("append_everywhere", "start_member", "start_member")
PATIENCE = 400
STEP_TIMEOUT_S = 180


class Call(NamedTuple):
    """A step with its arguments. As text: `append('order-1', 2)`."""

    name: str
    arguments: tuple[Any, ...]

    def __str__(self) -> str:
        return f"{self.name}({', '.join(map(repr, self.arguments))})"


def parse(text: str) -> list[Call]:
    """Read calls that are separated by semicolons."""
    calls = (call.strip().partition("(") for call in text.split(";"))
    return [Call(name, tuple(literal_eval(f"[{rest[:-1]}]"))) for name, _, rest in calls]


def draw(seed: int, backend: str = "rocksdb") -> Iterator[Call]:
    """Endless steps. Each seed favours some steps and values, so that they meet each other more often."""
    random = Random(seed)
    names = [name for name in STEPS if name not in ("move", "reopen") or backend in STANDALONE]
    weights = [STEPS[name].weight * random.choice((0.3, 1, 1, 3)) for name in names]
    favoured: dict[Any, float] = {}
    for name in chain(OPENING, iter(lambda: random.choices(names, weights)[0], None)):
        arguments = []
        for values in STEPS[name].arguments.values():
            shares = [favoured.setdefault(repr(value), random.choice((1, 1, 5))) for value in values]
            arguments += random.choices(values, shares)
        yield Call(name, tuple(arguments))


class Outcome(NamedTuple):
    seed: int
    calls: list[Call]
    """The steps that applied, up to the one that failed."""
    seen: Counter[str]
    failure: str
    """Empty if everything held."""
    directory: Path
    """The logs and stores, which are kept after a failure."""

    def report(self, command: str = "scripts/lifecycle") -> str:
        steps = "".join(f"{number:4} {call}\n" for number, call in enumerate(self.calls, 1))
        return (
            f"seed {self.seed} FAILED: {self.failure}\n{steps}logs and stores: {self.directory}\n"
            f'replay: {command} --seed {self.seed} --steps "{"; ".join(map(str, self.calls))}"'
        )


def run(
    seed: int,
    calls: Iterable[Call] | None = None,
    *,
    length: int = LENGTH,
    backend: str = "rocksdb",
    processes: bool = False,
    patience: int = PATIENCE,
) -> Outcome:
    """Run these steps, or else the first `length` of the seed that apply."""
    directory, done, failure = Path(tempfile.mkdtemp(prefix="allsource-lifecycle-")), [], ""

    async def take_steps(world: World) -> None:
        try:
            await world.enter(world.clusters[0] if backend in STANDALONE else world.new_cluster())
            for call in draw(seed, backend) if calls is None else calls:
                if calls is None and len(done) == length:
                    break
                done.append(call)
                world.step = len(done)
                async with asyncio.timeout(STEP_TIMEOUT_S):
                    try:
                        await STEPS[call.name].run(world, *call.arguments)
                    except NotApplicable:
                        done.pop()
                        continue
                    await oracle.check(world)
                if not world.wrong_clock and not world.model.may_be_postdated:
                    world.moments.append(world.moment())
        finally:
            await world.leave()

    with ExitStack() as stack:
        # A group's members stand for separate programs, so their handlers may differ.
        check = "allsource.client.consuming.consumer.checking_group_name"
        stack.enter_context(patch(check, lambda *_: nullcontext()))
        log, handler = logging.getLogger("allsource"), logging.FileHandler(directory / "applications.log")
        log.addHandler(handler)
        stack.callback(handler.close)
        stack.callback(log.removeHandler, handler)
        machines = (Processes if processes else InProcess)(Clocks(directory / "clocks"), stack)
        postgres = stack.enter_context(PostgresServer()) if backend == "postgres" else None
        world = World(machines, directory, postgres, seed, patience)
        if backend in STANDALONE:
            world.clusters.append(new_standalone(backend, machines, directory / backend, stack))
        for group in world.groups.values():
            stack.callback(group.database.close)
        try:
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                runner.run(take_steps(world))
        except Violation as violation:
            failure = str(violation)
        except Exception as error:
            failure = "".join(traceback.format_exception(error))
    if not failure:
        shutil.rmtree(directory)
    return Outcome(seed, done, +world.seen, failure, directory)
