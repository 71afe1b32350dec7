"""allsource's tables as models, so that `dumpdata`, `loaddata`, `flush` and routers include them.

The outbox, the relay and the consumers use plain SQL, as they do without Django. The migrations run that
SQL too, so Django creates tables from these models only for tests without migrations.
"""

from typing import Any, ClassVar, Self

from django.db import connections, models
from django.db.models.signals import pre_save

VENDORS = ("postgresql", "sqlite")


class _Rows(models.QuerySet[Any]):
    def using(self, alias: str | None) -> Self:
        """`dumpdata` also asks the databases of other vendors, which do not have the tables."""
        rows = super().using(alias)
        return rows if alias is None or connections[alias].vendor in VENDORS else rows.none()


class _Table(models.Model):
    objects: ClassVar[models.Manager[Any]] = _Rows.as_manager()

    class Meta:
        abstract = True
        base_manager_name = "objects"
        default_permissions = ()
        # `required_db_vendor` takes only one vendor. PostgreSQL and SQLite alone have both features.
        required_db_features = ("supports_partial_indexes", "supports_update_conflicts_with_target")


class OutboxRow(_Table):
    """An append that is not stored yet."""

    id = models.BigAutoField(primary_key=True)
    stream = models.TextField()
    format = models.IntegerField()
    content = models.BinaryField()
    receipt = models.BigIntegerField()
    created_us = models.BigIntegerField()
    snapshot = models.TextField(null=True)
    state = models.IntegerField(default=0)
    forced = models.IntegerField(default=0)
    error_code = models.TextField(null=True)
    error = models.TextField(null=True)

    class Meta(_Table.Meta):
        db_table = "allsource_outbox"
        indexes = (
            models.Index(fields=["id"], condition=models.Q(state=0), name="allsource_outbox_ready"),
            models.Index(fields=["stream", "state"], name="allsource_outbox_stream"),
        )


class OutboxRelay(_Table):
    """The outbox's identity, and the lease of its active relay."""

    id = models.IntegerField(primary_key=True)
    outbox = models.TextField()
    holder = models.TextField()
    expires_ms = models.BigIntegerField()

    class Meta(_Table.Meta):
        db_table = "allsource_outbox_relay"


class Position(_Table):
    """How far a consumer group has handled a partition.

    The table's key is the name and the partition, but Django before 5.2 needs one column. SQLite gives
    every table a `rowid`, and on PostgreSQL a migration adds it.
    """

    id = models.BigAutoField(primary_key=True, db_column="rowid")
    name = models.TextField()
    partition = models.IntegerField()
    position = models.BigIntegerField()
    generation = models.BigIntegerField()
    lineage = models.TextField(null=True)

    class Meta(_Table.Meta):
        db_table = "allsource_marks"
        constraints = (models.UniqueConstraint(fields=["name", "partition"], name="allsource_marks_key"),)


_KEYS: dict[type[_Table], tuple[str, ...]] = {
    OutboxRow: ("stream", "receipt"),
    Position: ("name", "partition"),
}


def _renumber(sender: type[_Table], instance: _Table, raw: bool, using: str, **_: Any) -> None:
    """Identify a row of a fixture by its real key. In this database, its number may belong to another row,
    which `loaddata` would overwrite. A dump is ordered by number, so appends keep their order."""
    if raw:
        same = sender.objects.using(using).filter(**{key: getattr(instance, key) for key in _KEYS[sender]})
        instance.pk = same.values_list("pk", flat=True).first()


for _model in _KEYS:
    pre_save.connect(_renumber, _model)
