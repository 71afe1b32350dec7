"""A node's sockets for the native protocol: the server that accepts connections, and the links to its
peers.

  server             accepts and tracks the connections of peers and clients
  server_connection  the accepting side of one connection
  listener           a listening socket with a connection limit and optional TLS; the HTTP API uses it too
  accept_budget      limits the work of a listener per loop iteration
  peers              the outgoing connections to all other members
  link               one outgoing connection, redialled forever
  certificates       loads and reloads the node's TLS certificates
  tls_throttle       limits the CPU time that an accepted TLS connection can take at once

`cluster.sockets` has the code that clients share, `cluster.protocol` defines what the bytes mean, and
`cluster.budgets` limits what they may cost.
"""
