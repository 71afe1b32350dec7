"""The cluster's users in virtual time: each node's real `ClusterUsers`, over a model of the log.

Nodes crash and are cut off, while operators run commands, edit files and put old files back. The checks are
rules 59 to 62 of `cluster/consensus/RULES.md`.
"""

import asyncio
import selectors
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import structlog
import yaml

from allsource.cluster.consensus.messages import Heartbeat
from allsource.cluster.membership.changes import founding_map
from allsource.cluster.protocol.requests import AppendRequest, AppendResult
from allsource.node.admission.file import UsersFile
from allsource.node.users import service
from allsource.node.users.confirmation import OWN_FILE
from allsource.node.users.facts import UsersText
from allsource.node.users.service import ClusterUsers
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.errors import (
    AllsourceError,
    NoMajority,
    NotFound,
    OutcomeUnknown,
    WrongExpectedVersion,
)
from tests.node.members import settings_for
from tests.node.users import grant, listed

BEAT_S = 0.25
EPOCH_US = 1_800_000_000_000_000
STEPS = 25
SETTLE_S = 4.0


class Violation(AssertionError):
    """A rule is broken."""


class _VirtualTime(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout=None):
        self.now += timeout or 0
        return []


def with_user(text, name):
    return text.replace("[]\n", "") + yaml.safe_dump([listed(name, [grant("read")])], sort_keys=False)


def without_user(text, name):
    return yaml.safe_dump(
        [entry for entry in yaml.safe_load(text) if entry["name"] != name], sort_keys=False
    )


def names_in(users):
    return {user.name for user in users}


class Machine:
    """A node's file and store, which outlast a crash, and its `UsersWatcher`."""

    def __init__(self, world, name, text, is_writable):
        self.world, self.name, self.is_writable = world, name, is_writable
        self.identity = SimpleNamespace(node_id=name)
        self.meta, self.users, self.replicated = {}, None, 0
        self.on_file = lambda: None
        self.is_old_release = False
        self.write(text)
        self.old_files = [text]

    def write(self, text):
        self.file = UsersFile(text, UsersText(text).users)
        self.on_file()

    def start(self):
        world = self.world
        self.users = ClusterUsers(
            self,
            self,
            lambda: world.map,
            lambda: self.submit,
            structlog.wrap_logger(structlog.ReturnLogger()),
            suspicion_us=0,
            steady_us=world.now_us,
            wall_us=lambda: EPOCH_US + world.now_us(),
        )
        self.users.start()

    async def crash(self):
        users, self.users = self.users, None
        if users is not None:
            await users.stop()

    # -- the watcher

    def follow(self, users, on_file, is_confirmed):
        self.now, self.on_file = users, on_file

    def use(self, users, fault=""):
        self.now = users

    async def is_file_current(self):
        return True

    until_file_is_current = is_file_current

    async def replace_file(self, old, new):
        if is_written := self.is_writable and self.file.text == old:
            self.write(new)
        return is_written

    # -- the store and the control partition

    def get_meta(self, key):
        return self.meta.get(key)

    def put_meta(self, values):
        self.meta |= values

    def head(self, partition, stream):
        return SimpleNamespace(index=self.replicated) if self.replicated else None

    def read_stream(self, read, partition, commit):
        if not commit:
            raise NotFound("no such stream")
        event = SimpleNamespace(data=self.world.log[commit - 1])
        return SimpleNamespace(events=lambda: [event], current_version=commit)

    async def submit(self, request):
        world = self.world
        await asyncio.sleep(world.random.random() * BEAT_S)
        if not world.has_majority(self):
            raise NoMajority("no majority")
        if not isinstance(request, AppendRequest):
            return self.read_stream(request, 0, len(world.log))
        (part,) = request.parts
        if part.expected != len(world.log):
            raise WrongExpectedVersion(part.stream, part.expected, len(world.log))
        world.log.append(unpack_chunks(part.chunks)[0][2])
        if world.is_faulty and world.random.random() < 0.1:
            raise OutcomeUnknown("the leader has changed")
        return AppendResult


class World:
    def __init__(self, seed):
        self.random = Random(seed)
        self.map = founding_map(settings_for(self.random.choice((3, 5))))
        first = with_user(with_user("", "first"), "second")
        self.machines = [
            Machine(self, each.id, first, self.random.random() < 0.5) for each in self.map.members
        ]
        self.log, self.cut_off, self.is_faulty = [], set(), True
        self.revoked_at = {}
        """The users that a command has removed, with the time of its success."""
        self.kept = set()
        """The users that a command has added, and that nobody has tried to remove."""
        self.added = 0
        self.history = []

    def now_us(self):
        return round(1e6 * asyncio.get_running_loop().time())

    def running(self):
        return [each for each in self.machines if each.users is not None]

    def reached_from(self, machine):
        return [each for each in self.running() if (each in self.cut_off) == (machine in self.cut_off)]

    def has_majority(self, machine):
        voters = self.map.nodes_of(self.map.control)
        return 2 * sum(each.name in voters for each in self.reached_from(machine)) > len(voters)

    async def run_for(self, seconds):
        for _ in range(round(seconds / BEAT_S)):
            for machine in self.running():
                if self.has_majority(machine) and self.random.random() < 0.7:
                    machine.replicated = len(self.log)
                machine.users.poll(machine, machine.replicated)
                revision, digest, _ = machine.users.report
                revision = OWN_FILE if machine.is_old_release else revision
                for peer in self.reached_from(machine):
                    if peer is not machine:
                        beat = Heartbeat(0, [], users_digest=digest, users_revision=revision)
                        peer.users.record_heartbeat(machine.name, beat)
            self.check_revoked()
            await asyncio.sleep(BEAT_S)

    def check_revoked(self):
        ended = {name for name, at in self.revoked_at.items() if self.now_us() > at + service.LEASE_US}
        for machine in self.running():
            if machine.users.is_confirmed() and (accepted := ended & names_in(machine.now)):
                raise Violation(f"{machine.name} accepts {accepted}; {self.history}")

    async def command(self, machine, edit):
        """Whether it succeeds."""

        async def run():
            stored = await machine.users.stored()
            return (await machine.users.change(stored.record.revision, edit(stored.record.text))).in_force

        task = asyncio.create_task(run())
        while not task.done():
            await self.run_for(BEAT_S)
        return not isinstance(task.exception(), AllsourceError) and task.result()

    async def step(self):
        random, machine = self.random, self.random.choice(self.machines)
        kind = random.choice(
            ("add", "remove", "remove", "edit", "old file", "crash", "start", "cut", "heal")
        )
        self.history.append((kind, machine.name))
        self.added += 1
        name = f"user-{self.added}"
        if kind == "add" and machine.users:
            self.kept |= (
                {name} if await self.command(machine, lambda text: with_user(text, name)) else set()
            )
        elif kind == "remove" and machine.users and (names := sorted(names_in(machine.now))):
            gone = random.choice(names)
            self.kept.discard(gone)
            is_stored = []

            def without(text):
                is_stored.append(gone in names_in(UsersText(text).users))
                return without_user(text or "[]", gone)

            if await self.command(machine, without) and all(is_stored):
                self.revoked_at.setdefault(gone, self.now_us())
        elif kind == "edit":
            machine.write(with_user(machine.file.text, name))
        elif kind == "old file":
            machine.write(random.choice(random.choice(self.machines).old_files))
        elif kind == "crash":
            await machine.crash()
        elif kind == "start" and machine.users is None:
            machine.start()
        elif kind == "cut":
            self.cut_off = set(random.sample(self.machines, random.randint(1, len(self.machines) // 2)))
        elif kind == "heal":
            self.cut_off = set()
        machine.old_files.append(machine.file.text)
        await self.run_for(random.choice((BEAT_S, 1, 7)))

    async def settle(self):
        self.cut_off, self.is_faulty = set(), False
        for machine in self.machines:
            if machine.users is None:
                machine.start()
        await self.run_for(SETTLE_S + service.LEASE_US / 1e6)

    async def run(self):
        await self.settle()
        self.is_faulty = True
        for _ in range(STEPS):
            await self.step()
        await self.settle()
        accepted = [names_in(each.now) if each.users.is_confirmed() else None for each in self.machines]
        if accepted != [accepted[0]] * len(accepted) or accepted[0] is None or not self.kept <= accepted[0]:
            raise Violation(f"the nodes accept {accepted}, and should keep {self.kept}; {self.history}")

        # Beside an older release, commands fail, and a node still follows its own file.
        old, new = self.machines[:2]
        old.is_old_release = True
        await self.run_for(1)
        stored = len(self.log)
        new.write(with_user(new.file.text, "beside"))
        if await self.command(new, str) or len(self.log) > stored or "beside" not in names_in(new.now):
            raise Violation(f"the files do not decide beside an older release; {self.history}")
        old.is_old_release = False
        await self.settle()
        if not all("beside" in names_in(each.now) for each in self.machines):
            raise Violation(f"a change during an upgrade is lost; {self.history}")


def simulate(seed):
    """Run one seed, and return its world. Raises `Violation`."""

    async def inline(function, *arguments):
        return function(*arguments)

    async def main():
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        try:
            await world.run()
        finally:
            await asyncio.gather(*[machine.crash() for machine in world.machines])
        assert not errors

    def new_loop():
        loop = asyncio.SelectorEventLoop(clock := _VirtualTime())
        loop.time = lambda: clock.now
        return loop

    print(f"seed {seed}")
    world = World(seed)
    with (
        patch.object(asyncio, "to_thread", inline),
        patch.object(service, "call", lambda submit, request, kind: submit(request)),
    ):
        asyncio.run(main(), loop_factory=new_loop)
    return world
