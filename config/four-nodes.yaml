# Four nodes: more capacity than three, with the same fault tolerance.
#
#   scripts/launch config/four-nodes.yaml
#
# Each node leads 8 partitions. Each partition has three replicas, so a node stores three quarters of the
# events. If one node fails, the other three take over its 8 partitions.

cluster_name: four-nodes
secret: change-me-four-nodes                     # the cluster secret
client_secret: change-me-clients-of-four-nodes   # the client secret; derived if omitted

auth:
  anonymous: allow   # HTTP needs no credential, so every account on this machine can read and delete

# The default for three or more nodes. 4 would need a larger quorum and survive no more failures.
replication_factor: 3

nodes:
  - {id: n1, host: 127.0.0.1, port: 7401, http_port: 8401}
  - {id: n2, host: 127.0.0.1, port: 7402, http_port: 8402}
  - {id: n3, host: 127.0.0.1, port: 7403, http_port: 8403}
  - {id: n4, host: 127.0.0.1, port: 7404, http_port: 8404}
