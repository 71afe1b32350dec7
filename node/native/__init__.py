"""The native API: passes requests of native clients and of forwarding peers to the service.

`handler` connects the peer protocol's server (`cluster.transport.server`) to the service. For a user's
request it also checks grants, applies per-user limits and redacts the response (`node.admission`). The
transport handles frames, handshakes, batching and backpressure; the service handles routing, deadlines and
outcomes. Consensus messages arrive on the same port and pass straight through to the replicas.

Clients and peers share one port and one frame format, so a forwarded request is exactly what the client
sent. A request from a peer is marked `forwarded`, and is not forwarded again unless it is a `PassOn`.
"""
