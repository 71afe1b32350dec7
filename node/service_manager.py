"""Tells a service manager, such as systemd with `Type=notify`, that the service has started."""

import os
import socket
from contextlib import suppress

NOTIFY_VARIABLE = "NOTIFY_SOCKET"


def notify_ready() -> None:
    """Send `READY=1` if a manager has asked for it (sd_notify(3)). `@` begins an abstract socket's name."""
    if path := os.environ.get(NOTIFY_VARIABLE):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.setblocking(False)
            manager.sendto(b"READY=1", f"\0{path[1:]}" if path.startswith("@") else path)
