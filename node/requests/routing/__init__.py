"""Requests that this node cannot serve now: forwarded to a peer, parked, or retried."""
