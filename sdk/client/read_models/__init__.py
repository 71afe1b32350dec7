"""Read models: a group's positions in the application's database, committed with the handler's writes.

A session of SQLAlchemy must write the same rows as in `with sessions.begin()`. Add each new habit to the
random programs of `test_read_model_sessions.py`, and refuse one that would write other rows.

table_positions   implements `consuming.positions`, through which a member uses this package
shared_transactions
                  the handler of a `read_model`: transaction runs one, and open_transaction guards it
shared_claims     lets the claims of several partitions share their statements
sqlite_turns      keeps coroutines out of each other's transactions on one SQLite database
retrying_table    retries a table's calls; last_commit notices that its database has lost commits
advance_check     keeps a forgotten `advance` from doubling effects
erasures          decides which notices of erasures concern a table
other_members     notices a member with another database
tables            store the group's position in the user's database; table_parking adds dead letters to it
driver            the interface to a table's library, as in sqlite_driver and asyncpg_driver
blocking_tables   tables for libraries without `await`; threads runs them and blocking handlers
sqlalchemy_table  the table for SQLAlchemy, with or without `await`; sqlalchemy_sessions has its sessions
sqlalchemy_binds  runs the variants of a session's engine in the transaction, as for tenants' schemas
other_connections decides what a handler may do on another connection
settings_watch    ends a transaction after an event whose handler changes a setting
hooks             runs what the application has left for the end of a transaction
row_locks         ends the transaction of a frozen member; held_positions notices a restore of the table
search_path       decides whether a connection to PostgreSQL already has a table
conversion        converts a table's positions after `allsource move`
rebuild           empties a projection and its table's positions together; declared_clear runs its `clear`
"""
