# The image's default: one node, for development. Mount your own file over it for a cluster.
# The node starts only with ALLSOURCE__INSECURE=true, because it has no TLS and no users. Give the
# container the host name n1, from which the node takes its id.

cluster_name: allsource
secret: {env: ALLSOURCE_CLUSTER_SECRET}
listen: "::"

nodes:
  - {id: n1, host: localhost, port: 7101, http_port: 8101, data_dir: /var/lib/allsource/data}
