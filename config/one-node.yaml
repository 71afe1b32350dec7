# One node, which hosts all 32 partitions.
#
#   scripts/launch config/one-node.yaml
#
# An acknowledged event is on this machine's disk. It survives a process crash and a power cut, but not the
# loss of the disk: for that, see three-nodes.yaml.
#
# docs/reference/configuration.md lists every setting with its default and range.
# `allsource config check FILE` prints the effective settings.

cluster_name: one-node

# Nodes authenticate with the first secret, clients with the second. These values are only for a
# trial on one machine. Otherwise use `secret: {file: /etc/allsource/secret}` or `secret: {env: NAME}`.
secret: change-me-one-node                     # the cluster secret
client_secret: change-me-clients-of-one-node   # the client secret; derived if omitted

auth:
  anonymous: allow   # HTTP needs no credential, so every account on this machine can read and delete

nodes:
  - id: n1
    host: 127.0.0.1   # for this machine only
    port: 7001        # nodes and native clients
    http_port: 8001   # HTTP API: curl http://127.0.0.1:8001/v1/cluster
    # data_dir: data/one-node/n1    (the default: beside this file)
