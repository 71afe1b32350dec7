"""A temporary cluster for one command, on free ports and with its own data.

On PostgreSQL the data is in separate schemas (`drill_...`) on the configured server. The schemas and the
directory are removed at the end, even after an interrupt, unless `keep` was called.
"""

import os
import shutil
import tempfile
from pathlib import Path
from types import TracebackType
from typing import Any

from allsource.cli.control.cluster import ClusterFault, write_config
from allsource.cli.control.ports import LOOPBACK
from allsource.cli.loop import run_loop
from allsource.cli.output import note
from allsource.cli.preflight import require_driver
from allsource.config.backends import BACKENDS
from allsource.config.document import ConfigFault, Fault, Item, Items, Keys, read_document
from allsource.config.fields import keys_of
from allsource.config.load import load_settings
from allsource.config.machines import process_count
from allsource.config.schema import Settings
from allsource.storage.model.errors import AllsourceError
from allsource.storage.postgres.driver import connect, quoted
from allsource.storage.postgres.target import Target, node_target, with_schema

_DSN_VARIABLE = "ALLSOURCE__STORAGE__DSN"
_BACKEND_VARIABLE = "ALLSOURCE__STORAGE__BACKEND"
_LOCK_TIMEOUT = "10s"
"""How long the server may take to notice a killed node whose last statement is still running."""


class Scratch:
    """A context manager for the temporary cluster's data. Its processes must end before the context
    does."""

    def __init__(
        self, source: Path, purpose: str, *, backend: str | None = None, within: Path | None = None
    ) -> None:
        """`backend` overrides the one in `source`. `within` is the parent of the temporary directory."""
        self.directory = Path(tempfile.mkdtemp(prefix=f"allsource-{purpose}-", dir=within))
        self._kept = False
        try:
            self.config = copy_config(source, self.directory, backend)
        except BaseException:
            shutil.rmtree(self.directory)
            raise

    def __enter__(self) -> Scratch:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        schemas = self._schemas()
        if self._kept:
            also = (
                f", the events in {', '.join(target.description for target in schemas)}" if schemas else ""
            )
            note(f"data and logs of the cluster are kept in {self.directory}{also}")
            return
        if schemas:
            _drop(schemas)
        shutil.rmtree(self.directory)

    def keep(self) -> None:
        """Keep the data for inspection, and print its location on exit."""
        self._kept = True

    def _schemas(self) -> list[Target]:
        settings = load_settings(self.config)
        if not settings.storage.traits.in_server:
            return []
        return [node_target(settings.storage.dsn, node.id) for node in settings.nodes]


def copy_config(
    source: Path, directory: Path, backend: str | None = None, *, nodes: int = 0, **changed: str
) -> Path:
    """Copy the config file `source`, with free loopback ports and the data in `directory` or in new
    PostgreSQL schemas. Raises `ClusterFault` if an environment variable would override that.
    `nodes` replaces the file's machines with that many single nodes, and `changed` replaces settings."""
    settings = load_settings(source)
    require_driver(settings, backend)
    faults: list[Fault] = []
    top = read_document(source, faults)
    if top is None:
        raise ConfigFault(source, faults)
    keys = {key: _plain(item) for key, item in top.values.items() if key in keys_of(Settings)}
    del keys["nodes"]
    for section in ("tls", "auth"):
        keys.pop(section, None)  # no other clients, and the certificates name other hosts
    if settings.auth.anonymous and not settings.auth.users_file:
        keys["auth"] = {"anonymous": settings.auth.anonymous}
    for key in ("previous_secret", "previous_client_secret", "listen", "http_listen"):
        keys.pop(key, None)
    keys["secret"] = {"literal": settings.secret}  # a secret file's path may be relative to `source`
    keys["client_secret"] = {"literal": settings.client_secret}
    storage = keys.get("storage") or {}
    if backend:
        if _BACKEND_VARIABLE in os.environ:
            raise ClusterFault(f"unset {_BACKEND_VARIABLE}, or leave out --backend")
        storage = {**storage, "backend": backend}
    if BACKENDS[backend or settings.storage.backend].in_server:
        if _DSN_VARIABLE in os.environ:  # it would override the file and select the real schemas
            raise ClusterFault(f"unset {_DSN_VARIABLE} and name the dsn in {source}")
        schema = f"drill_{os.urandom(4).hex()}"
        storage = {**storage, "dsn": {"literal": with_schema(settings.storage.dsn, schema)}}
    elif backend:
        storage.pop("dsn", None)
    if storage:
        keys["storage"] = storage
    # The environment may set the top-level `listen`, and only a node's own setting overrides that.
    each_node = (
        {"listen": LOOPBACK, "http_listen": LOOPBACK} if settings.listen or settings.http_listen else None
    )
    counts = {entry.id: entry.processes and process_count(settings, entry) for entry in settings.machines}
    if nodes:
        counts = {f"n{number}": 0 for number in range(1, nodes + 1)}
    keys |= changed
    return write_config(directory, list(counts), each_node=each_node, processes=counts, **keys)


def _plain(item: Item) -> Any:
    """The item as dictionaries, lists and strings."""
    if isinstance(item, Keys):
        return {key: _plain(value) for key, value in item.values.items()}
    return [_plain(element) for element in item.items] if isinstance(item, Items) else item.text


def _drop(schemas: list[Target]) -> None:
    """Drop the schemas. A failure is only reported, so that it does not hide the command's result."""
    try:
        run_loop(_drop_all(schemas))
    except AllsourceError as error:
        names = ", ".join(target.schema for target in schemas)
        note(f"could not drop these schemas; drop them manually: {names} ({error.message})")


async def _drop_all(schemas: list[Target]) -> None:
    for target in schemas:
        connection = await connect(target, lock_timeout=_LOCK_TIMEOUT)
        try:
            await connection.execute(f"DROP SCHEMA IF EXISTS {quoted(target.schema)} CASCADE")
        finally:
            await connection.close()
