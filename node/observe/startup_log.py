"""What a starting node logs about its store, its addresses and its security."""

import shlex
from pathlib import Path

from structlog.typing import FilteringBoundLogger

from allsource.config.durability import guarantee_of
from allsource.config.file_permissions import is_open_to_others
from allsource.config.listening import exposure_of, http_listen_address, listen_address, transition_of
from allsource.config.schema import Settings
from allsource.config.values import written_address
from allsource.node.compiled import loading
from allsource.storage.interface import Storage
from allsource.storage.model.recovery.forced import FORCED


def log_forced_recoveries(storage: Storage, settings: Settings, log: FilteringBoundLogger) -> None:
    """Log, once, each partition that was recovered by force (rule 30)."""
    for partition in range(settings.partitions + 1):
        if report := storage.get_meta(f"{FORCED}{partition}"):
            log.warning("a partition was recovered by force", partition=partition, how=report.decode())
            storage.put_meta({f"{FORCED}{partition}": b""})


def log_new_store(settings: Settings, node_id: str, log: FilteringBoundLogger) -> None:
    """A volume that is not mounted looks like a new node, so the line names the directory."""
    if place := _data_dir(settings, node_id):
        hint = "if this node had data, stop it and check that its volume is mounted"
        log.info("starting with a new, empty store", data_dir=place, hint=hint)
    else:
        log.info("starting with a new, empty store", backend=settings.storage.backend)


def log_durability(settings: Settings, node_id: str, log: FilteringBoundLogger) -> None:
    """Log what an acknowledged write survives, and warn if other users can read the store."""
    promise = guarantee_of(settings)
    write = log.warning if promise.is_weak else log.info
    place = _data_dir(settings, node_id)
    write(
        "storage is open",
        backend=settings.storage.backend,
        **({"data_dir": place} if place else {}),
        durability=promise.durability,
        means=promise.meaning,
    )
    if place and is_open_to_others(Path(place)):
        log.warning(
            "other users of this machine can enter the data directory",
            run=f"chmod -R go-rwx {shlex.quote(place)}",
        )


def log_listening(
    settings: Settings, node_id: str, known: tuple[str, int, int] | None, log: FilteringBoundLogger
) -> None:
    """Log the addresses, and warn if they are insecure. `known` is its address in the cluster map."""
    me = settings.node(node_id)
    log.info(
        "listening",
        host=me.host,
        port=me.port,
        http_port=me.http_port,
        listen=written_address(*listen_address(settings, me)),
        http_listen=written_address(*http_listen_address(settings, me)),
        compiled=loading.is_used(),
    )
    here = (me.host, me.port, me.http_port)
    if known not in (None, here):
        log.warning(
            "this node listens at another address than the cluster map has for it; if its config "
            "file is correct, run `allsource cluster apply FILE`",
            in_map=known,
            in_file=here,
        )
    if is_open := exposure_of(settings):
        log.warning(
            "this node is insecure" + (", as the configuration allows" if settings.insecure else ""),
            means=is_open,
        )
    if transition := transition_of(settings):
        log.warning("this node is in a transitional mode; see `allsource status`", means=transition)


def _data_dir(settings: Settings, node_id: str) -> str:
    """The absolute path of the data directory, or empty if the events are not stored there."""
    if not settings.storage.traits.in_data_dir:
        return ""
    return str(settings.node(node_id).data_dir.resolve())
