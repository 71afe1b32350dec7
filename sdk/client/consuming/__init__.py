"""Consumer groups: workers that share events, with each stream handled in order.

::

    @client.consumer("billing", prefix="order-", types=["OrderPaid"], concurrency=16)
    async def bill(event: Event, context: Context) -> None: ...

    await bill.run()

consumer          keeps this process in the group, and takes the partitions that the coordinator assigns
prefetch          bounds the events that a member has fetched and not handled
partition_worker  handles one partition, from its `claim` to its release
positions         the interface to where positions are stored, which `read_models` implements for tables
release           owns the state "given up" of a claim
saves             combines the saves of a client's groups
bound_store       keeps a delayed write from moving a mark after a restore
lost_start        finds the start of a group whose mark a recovery has lost
ordered_worker    passes the events of all partitions to their workers in one order
attempts          retries the handler; parking keeps dead letters
running_calls     knows where each call waits, and applies its timeout
isolation         runs one handler call alone in the process, to find the event that crashes it
stopping          ends a partition's work at a failure, after the earlier events
gap_stop          stops a read model before deleted events that it needs
removals          finds out whether an event was erased or deleted since it was read
erasure_watch     keeps a call from starting with data that was erased after it was fetched
failures          records why a member stopped; log has its logger
retry_reports     records the retry that a partition is in, which a successor continues
database_errors   classifies the errors of the store and of the user's database
outages           decides which of them do not count as attempts, and waits out an outage
overload          tells an outage of the store from the load of a handler
filter_gap        finds the events that a wider filter would miss
notices           passes the notices of erasures to `on_erased`, or parks them
results           refuses a handler that returns its work undone
shared_names      refuses different handlers under one group name
shared_state      logs outages of the cluster and partitions without progress, and bounds early saves
waiting           waits until a group has handled an append; catching_up, everything stored so far
group             inspects and changes a group from outside
options, store, retry
                  settings, the client interface, and retries of cluster calls

A group's position is a mark in each partition (`storage.model.stream_names.groups`). Only the member that
claimed the partition last can move that mark, so two members that both believe they hold it cannot both
advance.
"""
