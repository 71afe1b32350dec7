# Three nodes: the smallest cluster that stays available when a node fails.
#
#   scripts/launch config/three-nodes.yaml
#   curl -s http://127.0.0.1:8101/v1/cluster
#
# All three nodes store every event, and an event is acknowledged once two have it on disk. If you kill a
# node, the other two take over its partitions within tens of milliseconds. When you restart it, it catches
# up and leads them again.
#
# Here all three run on one machine, for trying things out. On three machines, set each node's `host`, copy
# the same file to all of them, and start each node with `allsource node FILE --id n1` (or n2, n3).

cluster_name: three-nodes

# In production, use `secret: {file: /etc/allsource/secret}` or `secret: {env: ALLSOURCE_SECRET}`.
secret: change-me-three-nodes                     # the cluster secret
client_secret: change-me-clients-of-three-nodes   # the client secret; derived if omitted

auth:
  anonymous: allow   # HTTP needs no credential, so every account on this machine can read and delete

# These are the defaults, written out for reference.
partitions: 32                # cannot change later
replication_factor: 3         # survives one node failure; 5 (with five nodes) survives two
heartbeat_interval: 100ms     # how often a node sends a heartbeat to each peer
suspicion_timeout: 500ms      # silence after which a node's partitions elect other leaders;
                              # a dead process is detected sooner, because its connections close
durability: fsync             # acknowledge once a quorum has it on disk. `os` is faster, but a
                              # power cut may then lose acknowledged events

limits:
  event_bytes_max: 1MiB       # data and metadata of one event
  append_bytes_max: 8MiB      # all events of one append
  append_events_max: 10_000
  request_timeout: 5s         # for requests that set no timeout

storage:
  backend: rocksdb            # in each node's data_dir; nothing else to install
                              # (`memory`, for tests: lost when the process exits;
                              # `postgres`: docs/operating/postgresql.md)

log:
  format: console             # `json` for programs that collect logs
  level: info

nodes:
  - id: n1
    host: 127.0.0.1
    port: 7101                # nodes and native clients
    http_port: 8101           # HTTP API, probes, metrics
    data_dir: data/three-nodes/n1   # relative to this file, or an absolute path
  - id: n2
    host: 127.0.0.1
    port: 7102
    http_port: 8102
    data_dir: data/three-nodes/n2
  - id: n3
    host: 127.0.0.1
    port: 7103
    http_port: 8103
    data_dir: data/three-nodes/n3
