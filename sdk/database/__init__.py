"""database: serves a client with a PostgreSQL address in its own process, without a node.

The client builds the same requests as for a cluster. This package responds to them through the
PostgreSQL engine, so commands, consumers and the relay do not know which store they use.

Modules
    forwarding  passes a client's calls to the service's thread
    serving     takes a call through its retries, until its deadline
    receipts    the receipts of erasures
    dispatch    opens and closes a client's store
    service     takes each attempt through its queue
    queues      shares a few connections among many calls
    batches     lets concurrent calls share a statement
    appends     orders appends, and batches the small ones
    store       the engine, with its shared appends and its notifications
    long_polls  one polling loop for all subscriptions
    tails       the statement of that loop, and the pages that it serves
    hints       notifications that wake that loop in other processes
    suspended   ends the sessions that a suspended client has blocked
    heartbeats  coordinates consumer groups
    repeatable_read  the store of `export`, which reads in one transaction

Constraints
    `forwarding`, `serving` and `receipts` also serve `allsource.embedded`, and load nothing of PostgreSQL.
    The client loads `dispatch` by name, because its static imports must not reach a backend.
    Behind a pooler, nothing outlasts a transaction, so PgBouncer may pool in transaction mode.
"""
