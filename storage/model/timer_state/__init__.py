"""timer_state: how a partition stores timers, and what it remembers of past ones.

Modules
    timer_records  the record with a stream's timers, its marks, and the basic changes to it
    timer_history  the part of a record that says what became of the newest timer of each name
    timer_causes   the part that says which changes a handler has made before
    timer_stamps   the order of two such changes
    timer_scan     examines the records of many streams in steps
    restore_timers what a restore does about records that scavenging has removed

The public types are in `model.timers`, and the decision on an append is in `model.timer_rules`.

Constraints
    Pure, like all of `model`. `model.appends.decision` imports this package, so nothing here may import it.
    "Timers in handlers" in docs/guarantees.md is the contract. What `timer_causes` and `timer_stamps` do
    for redelivered handlers beyond it is best effort, and gets no new rules.
"""
