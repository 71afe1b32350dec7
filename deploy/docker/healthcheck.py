"""The image's health check: exits with status 0 if the node in this container is ready, and 1 if not.

It asks $ALLSOURCE_HEALTH_ADDRESS, by default 127.0.0.1:8101. It reads $ALLSOURCE_CONFIG to learn whether to
use TLS, because a node logs a warning for a wrong guess. It sends no credential, and so does not verify the
certificate.
"""

import os
import ssl
import sys
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path

from allsource.config.load import load_settings

TIMEOUT_S = 5


def main() -> int:
    address = os.environ.get("ALLSOURCE_HEALTH_ADDRESS", "127.0.0.1:8101")
    connection = HTTPConnection(address, timeout=TIMEOUT_S)
    if load_settings(Path(os.environ["ALLSOURCE_CONFIG"])).tls.is_on:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        connection = HTTPSConnection(address, timeout=TIMEOUT_S, context=tls)
    try:
        connection.request("GET", "/health/ready")
        response = connection.getresponse()
        print(response.read().decode(errors="replace"))
    except (OSError, HTTPException) as error:
        print(f"{address} does not respond: {error!r}")
        return 1
    return 0 if response.status == 200 else 1


if __name__ == "__main__":
    sys.exit(main())
