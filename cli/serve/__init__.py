"""`allsource serve`: a node's HTTP application over a store in a database, a directory or memory.

Modules
    command   the options, and the checks before the start
    server    builds the application, and runs it until a signal
    service   passes the application's requests to the store
    stores    opens each kind of store
    status    the status, the readiness and the metrics

The package is here because only the command line may import both `node` and `database`.
"""
