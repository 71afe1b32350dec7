"""embedded: serves the clients of a `rocksdb:` or `memory:` address in their own process.

The client builds the same requests as for a cluster, and the log engine responds to them. It is the store
that `open_repository` opens. Deadlines, retries and receipts are those of `allsource.database`.

Modules
    dispatch  opens and closes a client's share of a store
    sharing   one engine and one thread for all clients of an address
    service   passes each attempt of a call to the engine

Constraints
    The client loads `dispatch` by name, because its static imports must not reach a backend.
    The engine is used in its own thread, or while that is idle. It opens no port.
"""
