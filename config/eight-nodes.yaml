# Eight nodes: each leads 4 of the 32 partitions and follows 8 more.
#
#   scripts/launch config/eight-nodes.yaml
#
# Eight processes on one machine show how partitions move; they are not fast. They share memory and cores,
# so the caches are small. The suspicion timeout is longer than the default, so that a busy node is not
# mistaken for a dead one.

cluster_name: eight-nodes
secret: change-me-eight-nodes                     # the cluster secret
client_secret: change-me-clients-of-eight-nodes   # the client secret; derived if omitted

auth:
  anonymous: allow   # HTTP needs no credential, so every account on this machine can read and delete

replication_factor: 3
heartbeat_interval: 200ms
suspicion_timeout: 1s

storage:
  write_buffer_bytes: 16MiB
  block_cache_bytes: 32MiB
  background_jobs: 1

nodes:
  - {id: n1, host: 127.0.0.1, port: 7801, http_port: 8801}
  - {id: n2, host: 127.0.0.1, port: 7802, http_port: 8802}
  - {id: n3, host: 127.0.0.1, port: 7803, http_port: 8803}
  - {id: n4, host: 127.0.0.1, port: 7804, http_port: 8804}
  - {id: n5, host: 127.0.0.1, port: 7805, http_port: 8805}
  - {id: n6, host: 127.0.0.1, port: 7806, http_port: 8806}
  - {id: n7, host: 127.0.0.1, port: 7807, http_port: 8807}
  - {id: n8, host: 127.0.0.1, port: 7808, http_port: 8808}
