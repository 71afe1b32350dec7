"""Creates the tables of the outbox and of read models, unless they exist.

Reversing it keeps them, because they may hold appends that are not stored yet. A database that is neither
PostgreSQL nor SQLite gets none: `append` and `DjangoTable` reject it.
"""

from typing import Any

from django.db import migrations

from allsource.django.tables import create_positions
from allsource.outbox import Outbox


def create_tables(_: Any, schema_editor: Any) -> None:
    connection = schema_editor.connection
    if connection.vendor in ("postgresql", "sqlite"):
        Outbox().create(connection)
        create_positions(connection)


class Migration(migrations.Migration):
    """The first migration."""

    initial = True
    operations = (migrations.RunPython(create_tables, migrations.RunPython.noop),)
