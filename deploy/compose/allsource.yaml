# The cluster of compose.yaml. The host names are the names of its services.

cluster_name: allsource
secret: {env: ALLSOURCE_CLUSTER_SECRET}
insecure: true    # no TLS and no users: every container on the Compose network can read and append
listen: "::"

nodes:
  - {id: n1, host: n1, port: 7101, http_port: 8101, data_dir: /var/lib/allsource/data}
  - {id: n2, host: n2, port: 7101, http_port: 8101, data_dir: /var/lib/allsource/data}
  - {id: n3, host: n3, port: 7101, http_port: 8101, data_dir: /var/lib/allsource/data}
