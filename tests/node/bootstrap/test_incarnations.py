"""A node persists what it learns about its peers before acting on it, or exits."""

from collections.abc import Mapping
from typing import Any

import pytest
import structlog

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import LogEnd, Start
from allsource.node.bootstrap.incarnations import IncarnationCheck
from allsource.node.bootstrap.join_state import Bootstrap, JoinState
from allsource.node.replica import exit as ending
from allsource.node.replica.exit import EXIT_STORAGE, EXIT_SYNC_FAILED
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.errors import DiskFull, DiskRanFull, StorageFault, Unavailable
from tests.node.maps import founded_by

OLD, NEW = Start("r2", 3, b"third of n2....."), Start("r2", 4, b"fourth of n2....")
VERDICT = ProtocolError("regressed", "the data directory of node n1 is an older copy", by_peer=True)


class Disk(MemoryStorage):
    """A storage whose metadata writes fail once `fails` is set."""

    fails: Exception | None = None

    def put_meta(self, values: Mapping[str, bytes]) -> None:
        if self.fails is not None:
            raise self.fails
        super().put_meta(values)


class DeadLog:
    def __getattr__(self, level: str) -> Any:
        def say(*_: object, **__: object) -> None:
            raise BrokenPipeError(32, "Broken pipe")

        return say


class Case:
    """Node n1 of a bootstrapped two-node cluster. It remembers the third start of n2."""

    def __init__(self, *, log: Any = None, acknowledged: list[LogEnd] | None = None) -> None:
        self.disk = Disk()
        self.bootstrap = self.start()
        self.bootstrap.remember("n2", OLD)
        self.bootstrap.peer_accepted("n2")
        self.is_serving = True
        self.incarnation_check = IncarnationCheck(
            self.bootstrap,
            log or structlog.get_logger(),
            log_ends=list,
            acknowledged_by=lambda peer: acknowledged or [],
            is_serving=lambda: self.is_serving,
        )

    def start(self) -> Bootstrap:
        return Bootstrap(self.disk, "n1", "r1", founded_by("n1", "n2"), incarnation=1)

    def meet(self, start: Start = NEW, *ends: LogEnd, asked: Start | None = OLD) -> str:
        refusal = self.incarnation_check.meet("n2", start, ends, asked)
        return refusal.code if refusal is not None else ""


@pytest.fixture
def exits(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    found: list[int] = []
    monkeypatch.setattr(ending.os, "_exit", found.append)
    return found


@pytest.fixture(params=["a log", "a log that raises"])
def log(request: pytest.FixtureRequest) -> Any:
    quiet = structlog.wrap_logger(None, processors=[lambda *_: ""])
    return quiet if request.param == "a log" else DeadLog()


def test_a_new_start_is_remembered_durably(exits: list[int]) -> None:
    case = Case()
    assert case.meet() == ""
    assert case.bootstrap.remembered() == case.start().remembered() == {"n2": NEW}
    assert exits == []


def test_a_known_start_is_not_written_again() -> None:
    case = Case()
    case.disk.fails = StorageFault("no more")
    assert case.meet(OLD) == ""


def test_a_start_that_lacks_acknowledged_data_is_rejected_and_not_remembered() -> None:
    case = Case(acknowledged=[LogEnd(0, 2, 10)])
    assert case.meet(NEW, LogEnd(0, 2, 9)) == "regressed"
    assert case.bootstrap.remembered() == {"n2": OLD}
    assert case.meet(NEW, LogEnd(0, 2, 10)) == ""
    assert case.meet(NEW, LogEnd(0, 2, 9), asked=NEW) == "", "once met, what it shows may be old"


def test_a_superseded_handshake_is_rejected() -> None:
    case = Case()
    case.bootstrap.remember("n2", NEW)
    assert case.meet(Start("r2", 5, b"fifth of n2....."), asked=OLD) == "superseded"
    assert case.bootstrap.remembered() == {"n2": NEW}


def test_a_failed_write_ends_the_process(exits: list[int], log: Any) -> None:
    """The node must not continue as if the write had succeeded: a failed sync is never ignored (rule
    16)."""
    case = Case(log=log)
    case.disk.fails = StorageFault("the sync failed")
    with pytest.raises(StorageFault):
        case.meet()
    assert exits == [EXIT_SYNC_FAILED]
    assert case.bootstrap.remembered() == {"n2": OLD}


def test_a_failed_write_during_bootstrap_ends_the_process(exits: list[int], log: Any) -> None:
    case = Case(log=log)
    case.bootstrap.doubt("n2", "an older copy")
    case.disk.fails = StorageFault("the sync failed")
    with pytest.raises(StorageFault):
        case.incarnation_check.peer_accepted("n2")
    assert exits == [EXIT_SYNC_FAILED]
    assert case.bootstrap.join_state is not JoinState.ADMITTED


@pytest.mark.parametrize("step", ["joins", "taken in"])
def test_a_node_without_disk_space_to_join_exits_with_the_reason(
    exits: list[int], log: Any, step: str
) -> None:
    """Guards against only the join task ending, silently, and leaving the node running but idle."""
    disk = Disk()
    bootstrap = Bootstrap(disk, "n1", "r1", founded_by("n1", "n2"), incarnation=1)
    newcomer = IncarnationCheck(
        bootstrap, log, log_ends=list, acknowledged_by=lambda peer: [], is_serving=lambda: False
    )
    disk.fails = DiskRanFull("no space left")
    with pytest.raises(DiskRanFull):
        newcomer.joins() if step == "joins" else newcomer.on_admitted(bootstrap.map)
    assert exits == [EXIT_STORAGE]
    assert bootstrap.join_state is JoinState.FORMING


def test_a_full_disk_postpones_the_handshake(exits: list[int]) -> None:
    case = Case()
    case.disk.fails = DiskFull("no room")
    assert case.meet() == "disk_full"
    assert exits == []
    case.disk.fails = None
    assert case.meet() == ""


def test_an_outage_postpones_the_handshake(exits: list[int]) -> None:
    case = Case()
    case.disk.fails = Unavailable("the server is down")
    assert case.meet() == "unavailable"
    assert (exits, case.bootstrap.remembered()) == ([], {"n2": OLD})


def test_a_stale_node_outlasts_an_outage_to_record_that(exits: list[int]) -> None:
    case = Case()
    case.disk.fails = Unavailable("the server is down")
    case.disk.sync = lambda: exits.append(0)  # type: ignore[method-assign]
    case.incarnation_check.refused_by("n2", VERDICT)
    assert exits == [0, EXIT_STORAGE]


def test_a_node_rejected_as_stale_records_that_and_exits(exits: list[int], log: Any) -> None:
    case = Case(log=log)
    case.incarnation_check.refused_by("n2", VERDICT)
    assert exits == [EXIT_STORAGE]
    again = case.start()
    assert again.join_state is not JoinState.ADMITTED
    assert again.doubts() == {"n2": VERDICT.message}


def test_a_stale_node_exits_even_if_it_cannot_record_that(exits: list[int], log: Any) -> None:
    case = Case(log=log)
    case.disk.fails = StorageFault("the sync failed")
    with pytest.raises(StorageFault):
        case.incarnation_check.refused_by("n2", VERDICT)
    assert exits == [EXIT_SYNC_FAILED]


def test_a_full_disk_is_not_reported_as_a_failed_sync(exits: list[int], log: Any) -> None:
    case = Case(log=log)
    case.disk.fails = DiskFull("no room")
    with pytest.raises(DiskFull):
        case.incarnation_check.refused_by("n2", VERDICT)
    assert exits == [EXIT_STORAGE]


def test_an_unjoined_node_that_is_rejected_as_stale_waits(exits: list[int]) -> None:
    case = Case()
    case.is_serving = False
    case.incarnation_check.refused_by("n2", VERDICT)
    assert exits == []
    assert case.bootstrap.join_state is not JoinState.ADMITTED


def test_other_rejections_do_not_mark_the_node_as_stale(exits: list[int]) -> None:
    case = Case()
    case.incarnation_check.refused_by("n2", ProtocolError("superseded", "connected again", by_peer=True))
    assert exits == []
    assert case.bootstrap.join_state is JoinState.ADMITTED
