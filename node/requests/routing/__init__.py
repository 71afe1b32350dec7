"""Requests that this node cannot serve now.

forwarding   requests sent to a peer
wait_queue   requests that wait for a leader or a connection, and their retries
"""
