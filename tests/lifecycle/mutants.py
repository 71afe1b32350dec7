"""Mutants: the product with one promise broken on purpose, to show that the lifecycle test detects it."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple
from unittest.mock import AsyncMock, patch

from allsource.storage.model.deletion.retention import StoredPolicies

_read_policies = StoredPolicies.of


class Mutant(NamedTuple):
    """What replaces a name of the product, the steps that show it, and part of the complaint."""

    target: str
    replacement: Callable[..., Any] | property
    steps: str
    complaint: str

    def broken(self) -> AbstractContextManager[object]:
        return patch(f"allsource.{self.target}", self.replacement)


MUTANTS = {
    "every-filter-gets-partitions": Mutant(
        "storage.model.stream_names.group_filter.GroupFilter.covers",
        lambda self, other: True,
        "start_member('mailer', 'payments'); widen_filter('mailer')",
        "mailer has not handled",
    ),
    "stored-errors-stay": Mutant(
        "node.retention.rounds.StoredErrors.remove_now",
        AsyncMock(),
        "start_member('mailer', 'logs'); start_member('totals', 'logs'); break_handler('mailer', 'log-1');"
        " break_handler('totals', 'log-2'); delete('log-1', False); scavenge(); erase('log-2', 0)",
        "still quotes",
    ),
    "retention-deletes-parked-events": Mutant(
        "storage.upkeep.holders._Parked.follow",
        AsyncMock(),
        "start_member('mailer', 'logs'); break_handler('mailer', 'log-1'); append('log-1', 2);"
        " set_policy('log-', 'count', False)",
        "the preview shows 2 events, not 0",
    ),
    "restore-loses-a-tables-parked-events": Mutant(
        "client.read_models.table_parking.TableParking.reconcile",
        AsyncMock(),
        "start_member('ledger', 'logs'); break_handler('ledger', 'order-1'); stop_member('ledger', False);"
        " break_handler('ledger', 'log-1'); backup(False); start_member('ledger', 'logs');"
        " restore(0, 0, False)",
        "ledger has not handled log-1 version 1",
    ),
    "restore-leaves-policies-in-force": Mutant(
        "storage.model.deletion.retention.StoredPolicies.of",
        lambda event: _read_policies(event)._replace(suspended=False),
        "append('log-1', 1); set_policy('log-', 'age', False); backup(False); pass_time(); pass_time();"
        " restore(0, 0, False); scavenge()",
        "log-1 version 1 is gone",
    ),
    "import-ignores-deletions": Mutant(
        "cli.transfer.stream_state.removing.Removing.apply",
        AsyncMock(return_value=False),
        "append('log-1', 3); export(); truncate('log-1', 1); migrate()",
        "log-1 differs",
    ),
    "preview-omits-the-policy-that-takes-over": Mutant(
        "node.retention.policies.changed_prefixes",
        lambda old, new: sorted({policy.prefix for policy in set(old) ^ set(new)}),
        "set_policy('order-', 'bytes', False); set_policy('order-eu-', 'age', False); append('order-1', 4);"
        " append('order-eu-1', 4); append('order-eu-1', 2); remove_policy(1)",
        "the preview shows",
    ),
    "retry-of-an-erased-event-conflicts": Mutant(
        "storage.model.appends.append_results._is_stored_as",
        lambda stream, event, stored, compares_data: event == stored,
        "append('log-1', 2); erase('log-1', 0); scavenge(); backup(False); restore(0, 0, False);"
        " retry_append(0, False)",
        "a true retry of log-1 version 1 is a conflict",
    ),
    "scavenge-keeps-erased-labels": Mutant(
        "storage.model.deletion.deletions.DeletionState.blanks_all",
        lambda self, first, last: False,
        "append('log-1', 1); append('log-2', 1); erase('log-1', 0); erase('log-2', 0); scavenge()",
        "was removed, and is still in",
    ),
    "scavenge-overlooks-checkpoints": Mutant(
        "node.replica.scavenger.Scavenger.may_hold_deleted",
        lambda self, copy: False,
        "append('log-1', 2); checkpoint(); erase('log-1', 0); scavenge()",
        "log-1 version 1 was removed, and is still in",
    ),
    "typed-handler-dies-of-a-notice": Mutant(
        "typed.registry.Notice",
        type("Notice", (), {"of": lambda event: None}),
        "append('log-1', 1); start_member('search', 'logs'); erase('log-1', 0); append('log-1', 1)",
        "a member of search ends with HandlerFailed",
    ),
    "lag-counts-deleted-events": Mutant(
        "common.groups.group_control.GroupPartition.lag",
        property(lambda self: self.newest - self.position),
        "start_member('mailer', 'all'); stop_member('mailer', False); append('log-1', 3);"
        " truncate('log-1', 1)",
        "mailer has a lag of",
    ),
    "appends-carry-no-timestamp": Mutant(
        "client.writes.with_after",
        lambda request, after_us: request,
        "react(); react()",
        "before its cause",
    ),
    "deletion-keeps-timers": Mutant(
        "storage.model.timer_state.timer_updates.after_deletion",
        lambda timers, command: timers,
        "append('log-1', 1); set_timer('log-1', 0.5); delete('log-1', False)",
        "the timer of log-1 is pending",
    ),
    "import-drops-timers": Mutant(
        "cli.transfer.stream_state.timers.InputTimers.store",
        AsyncMock(),
        "append('log-1', 1); set_timer('log-1', 0.5); migrate()",
        "the timer of log-1 is lost",
    ),
    "import-forgets-fired-timers": Mutant(
        "cli.transfer.stream_state.timers.InputTimers._store_ended",
        AsyncMock(),
        "append('log-1', 1); set_timer('log-1', 0.5); pass_time(); migrate()",
        "is cancelled after it has fired",
    ),
    "older-export-revives-timers": Mutant(
        "storage.model.timer_rules.timer_imports.rejection",
        lambda timers, new, imported: None,
        "append('log-1', 1); set_timer('log-1', 0.5); export(); cancel_timer('log-1'); migrate()",
        "the timer of log-1 is pending",
    ),
    "import-forgets-cancellations": Mutant(
        "storage.model.timer_state.timer_reaches.with_imported",
        lambda rows, reaches: rows,
        "set_timer('log-1', 0.5); schedule('log-1', 'cancel', 1, False); set_timer('log-1', 0.5);"
        " migrate(); schedule('order-1', 'set', 5, False)",
        "the timer of log-1 is lost",
    ),
    "quota-ignores-timers": Mutant(
        "node.requests.write.tag_quota._timer_bytes",
        lambda new, request, log: (),
        "use_quota(False); use_quota(True)",
        "the quota",
    ),
    "snapshot-outlives-an-erasure": Mutant(
        "storage.model.answers.Removals.__ne__",
        lambda self, other: False,
        "load_states('log-1', 2); erase('log-1', 0)",
        "is not what its events fold to",
    ),
    "erasure-keeps-snapshots": Mutant(
        "storage.upkeep.snapshots._truncate",
        AsyncMock(),
        "load_states('log-1', 2); remove_snapshots(0, 'erase')",
        "leaves the snapshot",
    ),
    "removed-snapshot-stops-a-group": Mutant(
        "storage.model.reads.notices.is_snapshot_stream",
        lambda stream: False,
        "load_states('log-1', 2); remove_snapshots(0, 'erase'); start_member('mailer', 'all')",
        "is stopped by a removed snapshot",
    ),
    "apply-accepts-an-empty-cluster": Mutant(
        "cli.members.command.is_empty",
        lambda statuses: False,
        "append('log-1', 1); apply_to_new_machines()",
        "`cluster apply` succeeds",
    ),
}
