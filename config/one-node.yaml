# One node: the embedded default. All 32 partitions are on it.
#
#   scripts/launch config/one-node.yaml
#
# An acknowledged event is on this machine's disk. It survives a crash of the process and a power cut,
# and it is lost with the disk: for that, see three-nodes.yaml.
#
# Every key, its default and what is allowed: docs/reference/configuration.md.
# `allsource config check FILE` shows what is in force.

cluster_name: one-node

# Nodes prove to each other that they know the first, native clients the second. Fine for a try on one
# machine; otherwise keep them elsewhere: `secret: {file: /etc/allsource/secret}` or `secret: {env: NAME}`.
secret: change-me-one-node                     # the nodes' key
client_secret: change-me-clients-of-one-node   # the clients' key; without this line it is derived

nodes:
  - id: n1
    host: 127.0.0.1   # for this machine only
    port: 7001        # nodes and native clients
    http_port: 8001   # HTTP API: curl http://127.0.0.1:8001/v1/cluster
    # data_dir: data/one-node/n1    (the default: beside this file)
