"""The capabilities of each storage backend. Code tests these, never a backend's name.

This table holds what must be known before a store is opened; an open store describes itself through
`storage.interface.Storage`. A new backend needs one line here and one in `storage.open`.
"""

from types import MappingProxyType
from typing import NamedTuple


class Traits(NamedTuple):
    """A backend's properties."""

    survives_restart: bool
    """A restarted node still has its log and its Raft votes."""
    in_data_dir: bool
    """The events are in the node's `data_dir`."""
    in_server: bool
    """The events are in the server that `storage.dsn` names, which several nodes may share."""
    shows_at_sync: bool
    """The backend has tables for users to query, which advance with each sync."""


BACKENDS = MappingProxyType(
    {
        "rocksdb": Traits(survives_restart=True, in_data_dir=True, in_server=False, shows_at_sync=False),
        "memory": Traits(survives_restart=False, in_data_dir=False, in_server=False, shows_at_sync=False),
        "postgres": Traits(survives_restart=True, in_data_dir=False, in_server=True, shows_at_sync=True),
    }
)
"""Name in the configuration -> traits. The first one is the default."""
