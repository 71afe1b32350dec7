"""Suspends retention and timers after a restore, in every kind of store (rule 132).

An engine supplies the proof of a restore (`model.recovery.restores`). The suspension is an event in the
stream of policies, so every node, process and client finds it, until a user resumes.
"""

from allsource.storage.engine import Engine, read_policies
from allsource.storage.model.appends.append import policy_request
from allsource.storage.model.deletion.retention import SUSPENDED, StoredPolicies
from allsource.storage.model.events import new_event_id


def must_suspend(stored: StoredPolicies, *, has_timers: bool) -> bool:
    """Whether a restored store with these policies has anything to suspend."""
    return (has_timers or bool(stored.policies)) and not stored.suspended


async def suspend(engine: Engine, stored: StoredPolicies) -> StoredPolicies:
    """Store and return a suspension after these policies. Raises `WrongExpectedVersion`."""
    await engine.submit(policy_request(stored.policies, new_event_id(), stored.version, SUSPENDED))
    return StoredPolicies(stored.policies, stored.version + 1, suspended=True)


async def suspend_after_restore(engine: Engine, *, has_timers: bool) -> bool:
    """Store a suspension if one is needed, and return whether it was. Raises the errors of an append."""
    stored = await read_policies(engine)
    if is_needed := must_suspend(stored, has_timers=has_timers):
        await suspend(engine, stored)
    return is_needed
