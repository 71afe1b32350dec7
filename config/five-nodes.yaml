# Five nodes with five replicas: any two nodes can fail at once.
#
#   scripts/launch config/five-nodes.yaml
#
# Each event is written five times, and is acknowledged once three nodes have it on disk. With
# `replication_factor: 3`, five nodes store and serve more, but are only sure to survive one failure.

cluster_name: five-nodes
secret: change-me-five-nodes                     # the cluster secret
client_secret: change-me-clients-of-five-nodes   # the client secret; derived if omitted

auth:
  anonymous: allow   # HTTP needs no credential, so every account on this machine can read and delete

replication_factor: 5

nodes:
  - {id: n1, host: 127.0.0.1, port: 7501, http_port: 8501}
  - {id: n2, host: 127.0.0.1, port: 7502, http_port: 8502}
  - {id: n3, host: 127.0.0.1, port: 7503, http_port: 8503}
  - {id: n4, host: 127.0.0.1, port: 7504, http_port: 8504}
  - {id: n5, host: 127.0.0.1, port: 7505, http_port: 8505}
