"""The check of `helm test`.

Arguments: the longest wait, the file of the nodes' CAs or nothing without TLS, the number of nodes in a
pod, the name of the Service, and the names of the pods.

The Service must lead to a ready node, and every node must be ready. A node is ready only if its partitions
have leaders. The probes need no credential and write nothing.
"""

import socket
import ssl
import sys
import time
from http.client import HTTPConnection, HTTPException, HTTPSConnection

NATIVE_PORT, HTTP_PORT = 7101, 8101
TIMEOUT_S = 5


def fault_of(host: str, index: int, ca: str, *, is_pod: bool) -> str | None:
    """Why the node with this index at the host cannot serve, or None."""
    connection = HTTPConnection(host, HTTP_PORT + index, timeout=TIMEOUT_S)
    if ca:
        tls = ssl.create_default_context(cafile=ca)
        tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        tls.check_hostname = is_pod  # a certificate need not name the Service
        connection = HTTPSConnection(host, HTTP_PORT + index, timeout=TIMEOUT_S, context=tls)
    port = connection.port
    try:
        connection.request("GET", "/health/ready")
        response = connection.getresponse()
        if response.status != 200:
            return f"{host}:{port} is not ready: {response.read().decode(errors='replace')}"
        port = NATIVE_PORT + index
        socket.create_connection((host, port), TIMEOUT_S).close()
    except (OSError, HTTPException) as error:
        return f"cannot reach {host}:{port}: {error!r}"
    finally:
        connection.close()
    return None


def main(wait_s: int, ca: str, processes: int, service: str, *pods: str) -> str | None:
    """Returns the faults that remain after the wait."""
    deadline = time.monotonic() + wait_s
    while True:
        faults = [fault_of(service, 0, ca, is_pod=False)]
        faults += [fault_of(pod, index, ca, is_pod=True) for pod in pods for index in range(processes)]
        if not any(faults):
            print(f"{service} responds, and every node is ready")
            return None
        if time.monotonic() >= deadline:
            return "\n".join(filter(None, faults))
        time.sleep(2)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2], int(sys.argv[3]), *sys.argv[4:]))
