"""Loads a new database with the logs of another one. This is the `Engine` of `migration.format1_directory`,
which cannot import this package."""

from collections.abc import Mapping
from pathlib import Path

from rocksdict import AccessType, Options, Rdict

from allsource.storage.files.directory import DataDirectory
from allsource.storage.model.errors import AllsourceError, DiskFull
from allsource.storage.model.log import PartitionWrite
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.batch import CACHED_HEADS, BatchBuilder, HeadCache, Tail
from allsource.storage.rocksdb.database import fault_of
from allsource.storage.rocksdb.opening import Opened, open_database
from allsource.storage.rocksdb.options import RocksOptions, database_options
from allsource.storage.rocksdb.pressure import Pressure
from allsource.storage.rocksdb.wal import check_logs, link_files


class RocksEngine:
    """See `Engine`."""

    def __init__(self, options: RocksOptions) -> None:
        self._options = options

    def open_read_only(self, path: Path, links: Path, synced: int) -> Rdict:
        cuts = check_logs(path, synced).cuts
        links.mkdir()
        link_files(path, links, cuts)
        families = {name: Options(raw_mode=True) for name in Rdict.list_cf(str(links))}
        access = AccessType.read_only(False)
        return Rdict(str(links), database_options(self._options), families, access_type=access)

    def create(self, directory: DataDirectory, free_bytes_min: int) -> _Loader:
        return _Loader(open_database(directory, self._options), free_bytes_min)

    def fault_of(self, error: Exception, path: Path, advice: str) -> AllsourceError:
        return fault_of(error, path, advice=advice)


class _Loader:
    """See `NewDatabase`."""

    def __init__(self, opened: Opened, free_bytes_min: int) -> None:
        self._opened = opened
        self._pressure = Pressure(opened.database, free_bytes_min)
        self._tails: dict[int, Tail] = {}

    def write(self, write: PartitionWrite) -> None:
        database = self._opened.database
        builder = BatchBuilder(
            database, HeadCache(CACHED_HEADS), lambda partition: self._tails.get(partition, Tail())
        )
        builder.add_all([write])
        if full := self._pressure.refuses(builder.size()):
            raise DiskFull(full)
        database.write(builder.batch)
        self._tails.update(builder.tails)

    def finish(self, meta: Mapping[str, bytes], replica_id: str, incarnation: int) -> int:
        self._opened.database.put_meta({keys.named_key(name): value for name, value in meta.items()})
        return self._opened.start_incarnation(replica_id, incarnation).mark.sequence

    def close(self) -> None:
        self._opened.close()
