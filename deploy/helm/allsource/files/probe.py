"""The liveness and readiness probes of a pod with several nodes.

Arguments: the scheme of the HTTP ports, the path, and the number of nodes.

A pod is ready if all its nodes are. It is live unless a node hangs: the supervisor restarts a node that has
exited, and a node does not listen while it opens its store.
"""

import ssl
import sys
from http.client import HTTPConnection, HTTPSConnection

FIRST_PORT = 8101
TIMEOUT_S = 5


def ask(scheme: str, port: int, path: str) -> int:
    """The status of the path. No credential is sent, so the certificate is not verified."""
    connection = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
    if scheme == "HTTPS":
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        connection = HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT_S, context=tls)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    finally:
        connection.close()


def main(scheme: str, path: str, processes: int) -> str | None:
    """Returns a failure, which Kubernetes reports in an event."""
    for port in range(FIRST_PORT, FIRST_PORT + processes):
        try:
            if (status := ask(scheme, port, path)) != 200:
                return f"the node on port {port} responds with status {status}"
        except OSError as error:
            if path != "/health/live" or not isinstance(error, ConnectionRefusedError):
                return f"the node on port {port} does not respond: {error!r}"
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2], int(sys.argv[3])))
