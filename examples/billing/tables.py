"""The service's tables."""

from sqlalchemy import Boolean, Column, Integer, MetaData, Table, Text, Uuid

metadata = MetaData()

payments = Table(
    "payments",
    metadata,
    Column("invoice", Uuid, primary_key=True),
    Column("reference", Text, nullable=False),
)

# The read model. Its group has the table's name, so that a second version gets positions of its own.
invoices = Table(
    "invoices_v1",
    metadata,
    Column("invoice", Uuid, primary_key=True),
    Column("customer", Uuid, nullable=False, index=True),
    Column("month", Integer, nullable=False),
    Column("cents", Integer, nullable=False),
    Column("paid", Boolean, nullable=False),
)
