# Two nodes: two replicas of everything, but no higher availability.
#
#   scripts/launch config/two-nodes.yaml
#
# Each node leads 16 of the 32 partitions and follows the other 16. Losing one disk loses no acknowledged
# event. But both nodes must be up to accept writes: while one is down, appends are rejected and only local
# reads work. To keep writing when a node fails, use three nodes.

cluster_name: two-nodes
secret: change-me-two-nodes                     # the cluster secret
client_secret: change-me-clients-of-two-nodes   # the client secret; derived if omitted

auth:
  anonymous: allow   # HTTP needs no credential, so every account on this machine can read and delete

# The only even factor that is allowed, and the default for two nodes. With 1, each partition would
# have a single replica, and losing a node would lose half of the events.
replication_factor: 2

nodes:
  - {id: n1, host: 127.0.0.1, port: 7201, http_port: 8201}
  - {id: n2, host: 127.0.0.1, port: 7202, http_port: 8202}
