"""Requests that this node cannot serve now.

forwarding   requests sent to a peer
wait_queue   requests that wait for a leader or a connection
retries      restarts many requests without blocking the event loop
"""
