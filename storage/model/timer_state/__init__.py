"""timer_state: how a partition stores timers, and what it remembers of past ones.

Modules
    timer_records  the record with a stream's timers, its marks, and how a timer is identified
    timer_updates  the basic changes to a record: set, cancel, fire, delete
    timer_writes   adds the changed records to an append, within its size limit
    timer_labels   the timers that lack the labels of their append
    past_timers    what a record still knows of past timers and requests
    timer_history  the part of a record that says what became of the newest timer of each name
    timer_causes   the part that says which changes a handler has made before
    timer_stamps   the order of two such changes
    timer_reaches  how far a group had got before an import, or before it changed its order
    timer_scan     examines the records of many streams in steps
    restore_timers what a restore does about records that scavenging has removed

The public types are in `model.timers`, and the decision on an append is in `model.timer_rules`.

Constraints
    Pure, like all of `model`. `model.appends.decision` imports this package, so nothing here may import it.
    "Timers in handlers" in docs/guarantees.md is the contract. What `timer_causes`, `timer_stamps` and
    `timer_reaches` do for redelivered handlers beyond it is best effort, and gets no new rules.
"""
