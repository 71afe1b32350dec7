"""Settings for development. The database is PostgreSQL if $PGDATABASE is set, and otherwise SQLite."""

import os

DEBUG = True
SECRET_KEY = "only-for-development"
ROOT_URLCONF = "orders.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

INSTALLED_APPS = ["allsource.django", "orders"]
ALLSOURCE = {
    "ADDRESSES": os.environ.get("ALLSOURCE_NODES", "127.0.0.1:7101,127.0.0.1:7102").split(","),
    "SECRET": os.environ.get("ALLSOURCE_SECRET", "change-me-clients-of-three-nodes"),
}

if "PGDATABASE" in os.environ:  # libpq reads $PGHOST, $PGUSER and $PGPASSWORD
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"]}}
else:
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": "shop.db",
            "OPTIONS": {  # the relay is a second writer
                "init_command": "PRAGMA journal_mode = WAL; PRAGMA secure_delete = ON",
                "transaction_mode": "IMMEDIATE",
                "timeout": 30,
            },
            "TEST": {"NAME": "test_shop.db"},  # a relay cannot reach a database in memory
        }
    }
