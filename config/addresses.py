"""Hosts and addresses as text. Settings, sockets and the client share these functions."""

import ipaddress


def is_ip_address(host: str) -> bool:
    """Whether the host needs no lookup."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def written_address(host: str, port: int) -> str:
    """Format `db-1:7101` or `[fd00::1]:7101`. The brackets separate an IPv6 address from its port."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
