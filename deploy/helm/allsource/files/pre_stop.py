"""The pods' preStop hook.

Arguments: the scheme of the HTTP port, the name of the headless Service, the longest wait, the delay, and
`processes` if it is set.

The StatefulSet controller deletes a pod even while another one is down. A deleted pod's node keeps voting
until this hook returns, so the hook first waits while a quorum depends on the node. It then delays SIGTERM
until the Service's proxies have stopped sending new connections.

A pod does not wait for a peer that will never return. That is so if the Service is gone, or if all pods
that exist are deleted, as in a deleted namespace. The hooks tell each other of that on a port of their own.

The wait comes first so that pods that are deleted together do not wait for each other.
"""

import socket
import ssl
import sys
import threading
import time
from contextlib import suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection

FIRST_PORT, NODES_MAX = 8101, 64
HOOK_PORT, GREETING = 7100, b"deleted"
TIMEOUT_S = 5
SILENCES_MAX = 3
"""A node that is busy gets further tries. One that hangs is of no use to a quorum."""


def ask(scheme: str, port: int) -> int:
    """The status of `/health/stoppable`. No credential is sent, so the certificate is not verified."""
    connection = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
    if scheme == "HTTPS":
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        connection = HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT_S, context=tls)
    try:
        connection.request("GET", "/health/stoppable")
        return connection.getresponse().status
    finally:
        connection.close()


def ask_all(scheme: str, processes: int) -> int:
    """Like `ask`, for the whole pod: 503 if any of its nodes says so.

    After `processes` was lowered, further nodes run on the next ports until the cluster has removed them.
    """
    statuses, silence = [], None
    for index in range(NODES_MAX if processes else 1):
        try:
            statuses.append(ask(scheme, FIRST_PORT + index))
        except ConnectionRefusedError:
            if index >= processes:
                break
        except (OSError, HTTPException) as error:
            silence = error
    if 503 in statuses:
        return 503
    if silence is not None or not statuses:
        raise silence or ConnectionRefusedError
    return statuses[0]


def announce() -> None:
    """Greet each pod that connects, for as long as this hook runs."""
    is_dual = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if is_dual else socket.AF_INET
    with socket.create_server(("", HOOK_PORT), family=family, dualstack_ipv6=is_dual) as server:
        while True:
            with suppress(OSError), server.accept()[0] as connection:
                connection.sendall(GREETING)


def is_deleted(address: str) -> bool:
    """Whether the pod's hook runs. A proxy may accept any connection, so only the greeting counts."""
    with suppress(OSError), socket.create_connection((address, HOOK_PORT), timeout=1) as connection:
        return connection.recv(len(GREETING)) == GREETING
    return False


def is_uninstalled(service: str) -> bool:
    """Whether the Service is gone, or all its pods are deleted. A failure of DNS does not count."""
    try:
        found = socket.getaddrinfo(service, None, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        return error.errno == socket.EAI_NONAME
    return all(is_deleted(str(address[0])) for *_, address in found)


def main(scheme: str, service: str, wait_s: int, delay_s: int, processes: int = 0) -> str | None:
    """Returns a failure, which Kubernetes reports as the event FailedPreStopHook."""
    deadline, silences, failure = time.monotonic() + wait_s, 0, None
    while silences < SILENCES_MAX:
        try:
            if ask_all(scheme, processes) != 503 or is_uninstalled(service):
                break
            silences = 0
        except ConnectionRefusedError:
            return None  # the node does not listen, so it has neither clients nor a vote
        except OSError, HTTPException:
            silences += 1
        if time.monotonic() >= deadline:
            failure = f"stopping after {wait_s} s, although a quorum may depend on this node"
            break
        time.sleep(1)
    time.sleep(delay_s)
    return failure


if __name__ == "__main__":
    threading.Thread(target=announce, daemon=True).start()
    sys.exit(main(sys.argv[1], sys.argv[2], *map(int, sys.argv[3:])))
