"""Limits on what others may cost a node: connections, event loop time and memory. Pure: callers pass the
time in.

  descriptors      divides the process's file descriptors among the listeners
  unauthenticated  limits the connections that have not finished their handshake
  time_slices      shares a time budget per loop iteration fairly among the users and their work
  request_inbox    feeds one caller's requests to the node in batches
  peer_inbox       does the same for a peer's messages
  fair_share       limits each user's requests in flight while users compete
  rate             a token bucket, for rate limits
  memory           counts the bytes buffered per connection, and closes the largest when over the limit
"""
