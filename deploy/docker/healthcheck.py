"""The image's health check: exits with status 0 if the node in this container is ready, and 1 if not.

It asks $ALLSOURCE_HEALTH_ADDRESS, by default 127.0.0.1:8101, with and without TLS, so it needs neither the
config file nor its secrets. It sends no credential, and so does not verify the certificate.
"""

import os
import ssl
import sys
from http.client import HTTPConnection, HTTPException, HTTPSConnection

TIMEOUT_S = 4


def main() -> int:
    address = os.environ.get("ALLSOURCE_HEALTH_ADDRESS", "127.0.0.1:8101")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    failures = []
    # TLS first: a TLS port logs a warning for a plain request.
    for connection in (
        HTTPSConnection(address, timeout=TIMEOUT_S, context=tls),
        HTTPConnection(address, timeout=TIMEOUT_S),
    ):
        try:
            connection.request("GET", "/health/ready")
            response = connection.getresponse()
            body = response.read().decode(errors="replace")
        except (OSError, HTTPException) as error:
            failures.append(repr(error))
            continue
        if response.status == 200:
            print(body)
            return 0
        failures.append(f"{response.status} {body}")
        if response.status == 503:
            break
    print(f"{address} is not ready: {'; '.join(failures)}")
    return 1


if __name__ == "__main__":
    sys.exit(main())
