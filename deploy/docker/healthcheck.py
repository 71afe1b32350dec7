"""The image's health check: exits with status 0 if all nodes in this container are ready, and 1 if not.

It asks $ALLSOURCE_HEALTH_ADDRESS, by default 127.0.0.1:8101. It reads $ALLSOURCE_CONFIG to learn whether to
use TLS, because a node logs a warning for a wrong guess. It sends no credential, and so does not verify the
certificate.
"""

import os
import socket
import ssl
import sys
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path

from allsource.config.listening import nodes_named
from allsource.config.load import load_settings
from allsource.config.machines import nodes_to_run
from allsource.config.schema import Settings

TIMEOUT_S = 5


def further_nodes(settings: Settings) -> int:
    """How many nodes this container runs besides the first. Their ports follow its port."""
    node_id = os.environ.get("ALLSOURCE_NODE_ID")
    named = [entry for entry in settings.machines if entry.id == node_id]
    entries = named if node_id else nodes_named(settings, socket.gethostname())
    if len(entries) != 1:
        return 0
    return sum(node in settings.all_nodes for node in nodes_to_run(settings, entries[0].id)[1:])


def is_ready(connection: HTTPConnection) -> bool:
    try:
        connection.request("GET", "/health/ready")
        response = connection.getresponse()
        print(response.read().decode(errors="replace"))
    except (OSError, HTTPException) as error:
        print(f"{connection.host}:{connection.port} does not respond: {error!r}")
        return False
    return response.status == 200


def main() -> int:
    settings = load_settings(Path(os.environ["ALLSOURCE_CONFIG"]))
    connect = partial(HTTPConnection, timeout=TIMEOUT_S)
    if settings.tls.is_on:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        connect = partial(HTTPSConnection, timeout=TIMEOUT_S, context=tls)
    first = connect(os.environ.get("ALLSOURCE_HEALTH_ADDRESS", "127.0.0.1:8101"))
    ports = range(first.port, first.port + 1 + further_nodes(settings))
    return 0 if all(is_ready(connect(first.host, port)) for port in ports) else 1


if __name__ == "__main__":
    sys.exit(main())
