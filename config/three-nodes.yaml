# Three nodes: the smallest cluster that goes on when a node dies.
#
#   scripts/launch config/three-nodes.yaml
#   curl -s http://127.0.0.1:8101/v1/cluster
#
# Every event is on all three; it is acknowledged when two have it on their disks. Kill any node and
# the other two own its partitions within tens of milliseconds; start it again, and it catches up and takes its
# own back.
#
# Here all three are on one machine, to try things out. On three machines, give each node its
# machine's address and put the same file on all of them: `allsource node FILE --id n1` starts one.

cluster_name: three-nodes

# Better than these lines: `secret: {file: /etc/allsource/secret}` or `secret: {env: ALLSOURCE_SECRET}`.
secret: change-me-three-nodes                     # the nodes' key
client_secret: change-me-clients-of-three-nodes   # the clients' key; without this line it is derived

# The rest of this part are the defaults, written out to be seen.
partitions: 32                # for the life of the cluster
replication_factor: 3         # survives the loss of one node; 5 (with five nodes) of two
heartbeat_interval: 100ms     # "I am alive", to each other node
suspicion_timeout: 500ms      # silence after which the partitions of a node get other owners;
                              # a process that dies is noticed sooner, by its closed connections
durability: fsync             # acknowledge what is on a majority's disks. `os` is faster, but a
                              # power cut may then lose acknowledged events

limits:
  event_bytes_max: 1MiB       # data and metadata of one event
  append_bytes_max: 8MiB      # all events of one append
  append_events_max: 10_000
  request_timeout: 5s         # for callers who name none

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
    data_dir: data/three-nodes/n1   # from this file's folder; in another place, an absolute path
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
