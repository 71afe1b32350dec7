"""A short run of the lifecycle test on each backend. `scripts/lifecycle` runs more seeds."""

import pytest

from tests.lifecycle.run import STANDALONE, parse, run
from tests.lifecycle.steps import STEPS

pytestmark = pytest.mark.long

EVERY_STEP = parse("""
    append_everywhere(); start_member('ledger', 'payments'); start_member('search', 'logs');
    append_with_timer('order-2', True);
    set_timer('order-1', 0.5); set_timer('order-2', 1.5); set_timer('log-1', 1.5);
    replace_user(); use_quota(False); use_quota(True); widen_filter('search'); subscribe('several');
    take_seat('order-a-{hall}', 'erase'); take_seat('order-b-{hall}', 'keep');
    command('order-1', 'first'); wait_for_group('ledger');
    load_states('order-1', 2); remove_snapshots(0, 'erase'); load_states('log-1', 2);
    start_member('model', 'all'); react(); subscribe('ordered');
    widen_filter('ledger'); subscribe('orders'); export(); checkpoint(); break_handler('ledger', 'order-1');
    discard('ledger');
    set_policy('order-', 'age', False); erase('log-1', 0); truncate('log-2', 1); delete('order-2', False);
    start_member('totals', 'orders'); restore_table(); delete_group('totals');
    erase_by_label(0, False); retry_append(0, False); backup(False); import_again(False);
    run_schedule(); pass_time();
    cancel_timer('order-1'); schedule('log-1', 'set cancel', 2, True); set_timer('log-1', 1.5);
    set_timer('order-1', 0.5);
    empty_disk(0); replay('ledger', True); subscribe('orders'); backup(False); prune(1); remove_policy(0);
    import_undelete(); import_csv(); rebuild_table('ledger'); relay_outbox(True);
    break_clock(0, -86400); kill_node(1); replace_user(); append_batch();
    subscribe('ordered');
    scavenge(); fix_clock(); restart_node(); check_users();
    toggle_cordon(1); pause_a_move(); toggle_cordon(1); relieve_machine(); lose_node(2);
    measure_namespaces();
    purge_backups(False); set_policy('log-', 'count', False); append('order-4', 2);
    backup(False); restore(0, 1, True); replace_filter('search', 'orders'); reset_group('search', 'start');
    check_users(); measure_namespaces(); relay_outbox(False);
    stop_member('search', True); subscribe('ordered');
    resume_policies(); delete_group('search'); move_partitions(1); migrate(); subscribe('orders');
    react(); subscribe('ordered'); migrate(True); subscribe('ordered'); subscribe('ordered');
    schedule('order-2', 'set cancel', 5, False); cancel_timer('log-1'); run_schedule();
    take_seat('order-b-{hall}', 'delete'); remove_policy(0); import_overlap('log-2', False, False);
    apply_to_new_machines(); undo_deletion('order-4', 'delete', False); undo_prefix('log-', True);
    erase_a_copied_event('order-1'); stop_at_a_gap('order-1'); erase_namespace('logs');
    erase_beside_an_undo(); measure_namespaces();
    load_states('order-2', 2); supersede_snapshots('order-2'); measure_waiting_bytes('log-1')
""")


@pytest.mark.completeness
def test_every_step_of_a_cluster_is_listed() -> None:
    assert STEPS.keys() - {call.name for call in EVERY_STEP} <= {"move", "reopen", "restore_dump"}


@pytest.mark.timeout(1800)  # each step has a deadline of its own
@pytest.mark.parametrize("backend", ["rocksdb", pytest.param("postgres", marks=pytest.mark.slow)])
def test_a_run_of_every_step_holds(backend: str) -> None:
    outcome = run(0, EVERY_STEP, backend=backend)
    assert not outcome.failure, outcome.report(f"scripts/lifecycle --backend {backend}")
    left_out = STEPS.keys() - {"reopen", "restore_dump"} - {call.name for call in outcome.calls}
    assert left_out == ({"move", "checkpoint", "relieve_machine"} if backend == "postgres" else {"move"})
    assert outcome.seen["event erased while a node was lost"]
    assert outcome.seen["event erased while a disk was empty"]
    assert outcome.seen["restore that resumes"]
    assert outcome.seen["deletion undone"]
    assert outcome.seen["notice parked"]
    assert outcome.seen["write rejected by the quota"]
    assert outcome.seen["change of a timer redelivered"]
    assert outcome.seen["timer fired"] == 3
    assert outcome.seen["due time"]


@pytest.mark.slow  # the same steps as above, in another order
@pytest.mark.parametrize(("backend", "seed"), [("rocksdb", 0), ("postgres", 1)])
def test_a_seed_holds(backend: str, seed: int) -> None:
    outcome = run(seed, backend=backend)
    assert not outcome.failure, outcome.report(f"scripts/lifecycle --backend {backend}")


@pytest.mark.parametrize("backend", STANDALONE)
def test_a_run_begins_on_a_database_and_moves_to_a_cluster(backend: str) -> None:
    steps = parse("""
        append_everywhere(); start_member('ledger', 'orders'); start_member('model', 'all');
        start_member('mailer', 'all'); start_member('search', 'logs'); set_timer('order-2', 0.5);
        set_timer('log-1', 1.5);
        command('order-1', 'first'); command('order-1', 'first'); relay_outbox(True); subscribe('orders');
        break_handler('ledger', 'order-eu-1'); append('order-eu-1', 2); erase('order-eu-1', 3);
        stop_member('ledger', False); append('order-eu-2', 3); set_policy('order-eu-', 'count', False);
        run_schedule(); delete('log-2', False); erase_by_label(0, False); load_states('log-1', 2); export();
        reopen(); scavenge(); move(True); append_everywhere(); remove_policy(0);
        command('order-1', 'first'); command('order-2', 'second'); relay_outbox(False);
        run_schedule(); subscribe('orders'); measure_namespaces()
    """)
    outcome = run(0, steps, backend=backend)
    assert not outcome.failure, outcome.report(f"scripts/lifecycle --backend {backend}")
    assert outcome.calls == steps
    assert outcome.seen["stored row left in the outbox"] == 5
    assert outcome.seen["timer fired"] == 2
    assert outcome.seen["command repeated"] == outcome.seen["command without effect repeated"] == 2
    assert outcome.seen["record of an erasure moved"]
    assert outcome.seen["parked event replayed"] == 4
    assert outcome.seen["event expired"] == 9
    assert outcome.seen["stored error of a removed event"]
    assert outcome.seen["cursor of another history"]
    assert not outcome.seen["table rebuilt"]


def test_groups_run_on_a_restored_database_while_retention_is_suspended() -> None:
    steps = parse("""
        start_member('model', 'all'); append('log-1', 1); set_policy('log-', 'count', False);
        start_member('mailer', 'all'); subscribe('orders'); restore_dump(); append_batch();
        append('log-1', 3); append('log-1', 3); scavenge();
        subscribe('orders'); resume_policies(); scavenge()
    """)
    outcome = run(0, steps, backend="database")
    assert not outcome.failure, outcome.report("scripts/lifecycle --backend database")
    assert outcome.calls == steps
    assert outcome.seen["preview with events"] == 1
    assert outcome.seen["event expired"]


@pytest.mark.parametrize(
    ("backend", "restore"),
    [
        ("rocksdb", "backup(False); cancel_timer('order-1'); restore(0, 0, False)"),
        ("database", "restore_dump()"),
    ],
    ids=["cluster", "database"],
)
def test_timers_stay_suspended_until_they_are_resumed(backend: str, restore: str) -> None:
    steps = parse(f"""
        append('log-1', 1); set_timer('order-1', 0.5); set_timer('order-2', 0.5); {restore}; pass_time();
        append('log-1', 1); cancel_timer('order-1'); resume_policies()
    """)
    outcome = run(0, steps, backend=backend)
    assert not outcome.failure, outcome.report(f"scripts/lifecycle --backend {backend}")
    assert outcome.calls == steps
    assert outcome.seen["timer suspended"]
    assert outcome.seen["timer fired"] == 1


def test_a_command_acts_once_whatever_happens_to_its_stream() -> None:
    between = ["kill_node(0); restart_node()", "backup(False); restore(0, 0, False)", "migrate()"]
    steps = "; command('order-1', 'first'); ".join(
        ["append('order-1', 1)", *between, "erase('order-1', 0)"]
    )
    outcome = run(0, parse(f"{steps}; scavenge(); command('order-1', 'first')"))
    assert not outcome.failure, outcome.report("scripts/lifecycle")
    assert outcome.seen["command repeated"] == outcome.seen["command without effect repeated"] == 4


@pytest.mark.parametrize("how", ["erase", "delete"])
def test_snapshots_are_used_in_every_copy_until_they_are_removed(how: str) -> None:
    steps = "load_states('order-1', 2); kill_node(0); restart_node(); backup(False); restore(0, 0, False)"
    removal = f"migrate(); remove_snapshots(0, {how!r}); scavenge()"
    outcome = run(0, parse(f"{steps}; {removal}"))
    assert not outcome.failure, outcome.report("scripts/lifecycle")
    assert outcome.seen["snapshot removed"] == 2
    assert outcome.seen["state loaded from a snapshot"] >= 2 * 6  # each class, after each step
    assert outcome.seen["removed event searched for"] > 2


def test_removed_snapshots_are_not_deleted_events() -> None:
    steps = """
        load_states('log-1', 2); remove_snapshots(0, 'erase'); set_policy('snapshots-', 'age', False);
        load_states('log-1', 2); pass_time(); pass_time(); subscribe('everything');
        start_member('ledger', 'all'); start_member('search', 'all'); rebuild_table('ledger');
        load_states('log-1', 0)
    """
    outcome = run(0, parse(steps))
    assert not outcome.failure, outcome.report("scripts/lifecycle")
    assert outcome.seen["snapshot removed"] == outcome.seen["event expired"] == 2
    assert outcome.seen["snapshot taken"] == 6
    assert not [situation for situation in outcome.seen if "told of deleted events" in situation]


def test_no_import_brings_a_removed_snapshot_back() -> None:
    steps = """
        load_states('order-1', 2); load_states('log-1', 2); export(); remove_snapshots(0, 'erase');
        import_again(True); remove_snapshots(0, 'delete'); load_states('order-1', 2); export();
        import_again(False); import_undelete(); load_states('log-1', 2); migrate()
    """
    outcome = run(0, parse(steps))
    assert not outcome.failure, outcome.report("scripts/lifecycle")
    assert outcome.seen["undelete that skips a snapshot"] == 1


def test_the_error_of_a_discarded_event_is_removed() -> None:
    steps = "start_member('ledger', 'orders'); break_handler('ledger', 'order-1'); discard('ledger')"
    outcome = run(0, parse(f"{steps}; scavenge(); backup(False); restore(0, 0, False); migrate()"))
    assert not outcome.failure, outcome.report("scripts/lifecycle")
    assert outcome.seen["resolved error removed"]


def test_a_truncation_under_a_policy_is_undone_after_its_leader_was_replaced() -> None:
    steps = "set_policy('order-', 'age', False); undo_deletion('order-1', 'truncate', False, True)"
    outcome = run(0, parse(steps))
    assert not outcome.failure, outcome.report("scripts/lifecycle")
    assert outcome.seen["leader replaced"] == outcome.seen["deletion undone"] == 1


def test_a_stream_with_lost_events_is_handled_and_exported() -> None:
    steps = """
        start_member('ledger', 'orders'); undo_deletion('order-1', 'truncate', True); append('order-1', 1);
        start_member('search', 'all'); load_states('order-1', 2); migrate()
    """
    outcome = run(0, parse(steps))
    assert not outcome.failure, outcome.report("scripts/lifecycle")
    assert outcome.seen["deletion undone"] == 1
    assert outcome.seen["placeholder with another id"] == 2


def test_an_outbox_follows_a_restore_by_itself_and_a_migration_on_request() -> None:
    steps = parse("""
        append_everywhere(); backup(True); relay_outbox(False); restore(0, 0, False); relay_outbox(False);
        migrate(); relay_outbox(False)
    """)
    outcome = run(0, steps)
    assert not outcome.failure, outcome.report("scripts/lifecycle")


def test_a_row_for_a_closed_stream_is_held_and_discarded() -> None:
    outcome = run(0, parse("relay_outbox(False); delete('log-2', True); relay_outbox(True)"))
    assert not outcome.failure, outcome.report("scripts/lifecycle")
    assert outcome.seen["held row discarded"] == 1


def test_a_restored_cluster_knows_the_ids_of_expired_rows() -> None:
    outcome = run(0, parse("import_overlap('log-2', True, True)"))
    assert not outcome.failure, outcome.report("scripts/lifecycle")
    assert outcome.seen["import that overlaps expired rows"] == outcome.seen["restore --backup"] == 1


def test_a_new_filter_may_select_causes_that_the_old_one_passed_over() -> None:
    steps = "append_everywhere(); start_member('model', 'several'); append('log-1', 1); append_everywhere()"
    outcome = run(0, parse(f"{steps}; replace_filter('model', 'orders')"))
    assert not outcome.failure, outcome.report("scripts/lifecycle")


def test_each_firing_of_a_restored_timer_belongs_to_one_history() -> None:
    steps = "start_member('ledger', 'logs'); append_everywhere(); set_timer('log-1', 0.5); pass_time()"
    outcome = run(
        0, parse(f"{steps}; backup(False); restore(0, 1, False); resume_policies(); restore(0, 0, False)")
    )
    assert not outcome.failure, outcome.report("scripts/lifecycle")
    assert outcome.seen["timer fired"] == 2
