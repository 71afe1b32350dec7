"""Alembic's environment. The driver psycopg serves blocking and asynchronous engines with one URL."""

import os

from alembic import context
from sqlalchemy import create_engine
from tables import metadata

from allsource.outbox import add_tables

add_tables(metadata)  # the outbox, and the positions of the read model
with create_engine(os.environ["DATABASE_URL"]).begin() as connection:
    context.configure(connection, target_metadata=metadata)
    context.run_migrations()
