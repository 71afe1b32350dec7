"""Assigns log ids to partitions, and deletes the rows of dropped logs in the background.

Deleting a log takes half a second per 60,000 entries, and a node waits for `Storage.drop`. A drop therefore
only gives the partition a new log id, in the same transaction. Rows with an old id are deleted later in
small batches, and the next start resumes an interrupted deletion.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from allsource.storage.postgres.failures import all_errors

STRIDE = 2048
"""More than the maximum partition count. A partition's first log id is its number; each drop adds this."""
RETRY_AFTER_S = 0.5

_LOG_ID = "log id/"
_LOG_IDS = f"SELECT name, value FROM meta WHERE starts_with(name, '{_LOG_ID}')"
# `log` is emptied last, so it shows whether any rows are left.
_LEFT = "SELECT id FROM unnest($1::integer[]) AS id WHERE EXISTS (SELECT FROM log WHERE partition_id = id)"
# Delete from the end, so that a concurrent `projection` never sees a hole.
_DELETE = """
    DELETE FROM {0} WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {0} WHERE partition_id = $1 ORDER BY log_index DESC LIMIT 1000))
"""
_TABLES = ("log_labels", "log_marks", "log_parts", "log")


def partition_of(log_id: int) -> int:
    """The partition whose log has, or had, this number."""
    return log_id % STRIDE


def named(log_ids: dict[int, int]) -> dict[str, bytes]:
    """Encode log ids as metadata values, which `read_log_ids` reads at startup."""
    return {f"{_LOG_ID}{partition}": b"%d" % log_id for partition, log_id in log_ids.items()}


async def read_log_ids(connection: Any, partitions: int) -> dict[int, int]:
    """The current log id of each partition."""
    changed = {
        int(name.removeprefix(_LOG_ID)): int(value) for name, value in await connection.fetch(_LOG_IDS)
    }
    return {partition: changed.get(partition, partition) for partition in range(partitions)}


class Erasing:
    """Deletes dropped logs. It runs on the session's event loop."""

    def __init__(self, connect: Callable[[], Awaitable[Any]]) -> None:
        self._connect = connect
        self._over: asyncio.Queue[int] = asyncio.Queue()

    def erase(self, log_id: int) -> None:
        """Queue a log for deletion."""
        self._over.put_nowait(log_id)

    async def find(self, connection: Any, log_ids: dict[int, int]) -> None:
        """Queue the dropped logs that an earlier process left."""
        former = [over for partition, now in log_ids.items() for over in range(partition, now, STRIDE)]
        for row in await connection.fetch(_LEFT, former):
            self.erase(row["id"])

    async def run(self) -> None:
        """Delete queued logs until cancelled. The node does not depend on this, so failures are retried."""
        while True:
            log_id = await self._over.get()
            try:
                await self._delete(log_id)
            except all_errors():
                self.erase(log_id)
                await asyncio.sleep(RETRY_AFTER_S)
            finally:
                self._over.task_done()

    async def finished(self) -> None:
        """Return when no dropped log is left."""
        await self._over.join()

    async def _delete(self, log_id: int) -> None:
        connection = await self._connect()
        try:
            for table in _TABLES:
                while await connection.execute(_DELETE.format(table), log_id) != "DELETE 0":
                    pass
        finally:
            connection.terminate()
