"""`allsource serve`: a node's HTTP application over the store in one PostgreSQL database.

Modules
    command   the options, and the checks before the start
    server    builds the application, and runs it until a signal
    service   passes the application's requests to the database
    status    the status, the readiness and the metrics

The package is here because only the command line may import both `node` and `database`.
"""
