"""Pure checks of what a restore must preserve, based on the writers' history."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from allsource.cli.drill.checks import Fault, Log
from allsource.cli.drill.history import ACKNOWLEDGED, CONFLICT, REJECTED, Attempt, History


class Backup(NamedTuple):
    """What is known of a cluster that was checkpointed and then stopped."""

    began: float
    """When `allsource checkpoint` was started, on the writers' clock."""
    history: History
    logs: Mapping[int, Log]
    """The events that the cluster had when it stopped."""


def judge_restore(backup: Backup, restored: Mapping[int, Log]) -> Iterator[Fault]:
    """Each restored log is a prefix of the old one and has all that was acknowledged before the backup
    began. Together they are a cut: no append is kept that began after a lost one was acknowledged."""
    for partition, old in backup.logs.items():
        log = restored[partition]
        if list(log) != list(old[: len(log)]):
            yield Fault("differ", f"partition {partition}: the restored log is not a prefix of the old one")
    ids = _ids(restored)
    kept = [one for one in backup.history.attempts if one.events[0].id in ids]
    lost = [one for one in backup.history.attempts if _is_lost(one, ids)]
    for one in lost:
        if one.ended < backup.began:
            yield Fault("missing", f"{_show(one)} is lost; the backup began at {backup.began:.3f} s")
    if kept and lost:
        effect, cause = max(kept, key=lambda one: one.started), min(lost, key=lambda one: one.ended)
        if cause.ended < effect.started:
            yield Fault("no_cut", f"{_show(effect)} is restored, but the earlier {_show(cause)} is not")


def surviving(backup: Backup, restored: Mapping[int, Log]) -> Iterator[Attempt]:
    """The history that the restored cluster continues. An append after the cut counts as rejected, so it
    must never reappear. A conflict may rest on such an append, and is left out."""
    ids = _ids(restored)
    for one in backup.history.attempts:
        if _is_lost(one, ids):
            yield replace(one, outcome=REJECTED, places=(), code="after the cut")
        elif one.outcome != CONFLICT or one.ended < backup.began:
            yield one


def _ids(logs: Mapping[int, Log]) -> set[bytes]:
    return {event.id for log in logs.values() for event in log}


def _is_lost(attempt: Attempt, ids: set[bytes]) -> bool:
    return attempt.outcome == ACKNOWLEDGED and attempt.events[0].id not in ids


def _show(attempt: Attempt) -> str:
    return f"append by {attempt.writer} ({attempt.started:.3f} to {attempt.ended:.3f} s)"
