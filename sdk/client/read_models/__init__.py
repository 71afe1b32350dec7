"""Read models: a group's positions in the application's database, committed with the handler's writes.

tables            store the group's position in the user's database; table_parking adds dead letters to it
blocking_tables   tables for libraries without `await`; threads runs them and blocking handlers
sqlalchemy_table  the table for SQLAlchemy, with or without `await`
row_locks         ends the transaction of a frozen member; held_positions notices a restore of the table
rebuild           empties a projection and its table's positions together
"""
