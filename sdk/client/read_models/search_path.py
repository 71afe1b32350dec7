"""Decides where our tables are on PostgreSQL's search path. This module is pure SQL.

Statements name no schema, so they use the first table on the path. `CREATE TABLE IF NOT EXISTS` looks only
in the first schema, and the table that it creates there hides a later one with all its rows.

That is intended if the program selects the schema on its connection, as for a tenant or a test. It is not
if the path comes from the server's, the database's or the role's settings, or if its first schema is that
of `"$user"`: an administrator can change those beneath a deployed program. A table in which the role may
not insert is somebody else's in any case.

The SQL has no `$`, `%`, `?` or `:`, which the drivers would take for parameters.
"""

_SELECTS_SCHEMA = """(
SELECT source IN ('client', 'session')
AND NOT (current_schema() = current_user AND strpos(setting, chr(36) || 'user') > 0)
FROM pg_settings WHERE name = 'search_path') AND has_schema_privilege(current_schema(), 'CREATE')"""


def is_present(table: str) -> str:
    """An SQL condition: the connection has this table, so it must not create one."""
    own = f"to_regclass(quote_ident(current_schema()) || '.{table}') IS NOT NULL"
    is_usable = f"has_table_privilege(to_regclass('{table}'), 'INSERT')"
    return f"({own} OR coalesce({is_usable} AND NOT ({_SELECTS_SCHEMA}), false))"


def hidden_copies(table: str) -> str:
    """A query for the tables of this name that the first one on the path hides, and that the role may read.
    A row has the qualified names of a hidden table and of the first one."""
    return f"""
SELECT quote_ident(nspname) || '.{table}', (
    SELECT CAST(CAST(relnamespace AS regnamespace) AS text) || '.{table}' FROM pg_class
    WHERE oid = to_regclass('{table}')
) FROM pg_class AS hidden JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE relname = '{table}' AND nspname = ANY (current_schemas(false)) AND NOT pg_table_is_visible(hidden.oid)
AND has_table_privilege(hidden.oid, 'SELECT') ORDER BY array_position(current_schemas(false), nspname)"""
