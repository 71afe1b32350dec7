# Three nodes that show each other certificates: for a network that others use too.
#
#   allsource certs init config/three-nodes-tls.yaml
#   scripts/launch config/three-nodes-tls.yaml
#   curl -s --cacert config/certs/three-nodes-tls/nodes-ca.pem https://127.0.0.1:8301/v1/cluster
#
# The first command makes the certificates, at the places that `tls` names below. Nodes speak nothing but TLS
# then, at both ports, and take nobody for a node who shows no node's certificate. Renewal, and certificates
# for clients or from an authority of your own: docs/operating/tls.md.

cluster_name: three-nodes-tls
secret: change-me-three-nodes-tls                     # the nodes' key, which they need besides
client_secret: change-me-clients-of-three-nodes-tls   # the clients' key; without this line it is derived

tls:                                                  # from this file's folder
  cert: certs/three-nodes-tls/{node}.pem              # n1.pem, n2.pem, n3.pem: each node needs its own alone,
  key: certs/three-nodes-tls/{node}.key               # with its key
  peer_ca: certs/three-nodes-tls/nodes-ca.pem         # who signs for nodes; clients need this one too
  ca: certs/three-nodes-tls/clients-ca.pem            # who signs for clients

nodes:
  - {id: n1, host: 127.0.0.1, port: 7301, http_port: 8301}
  - {id: n2, host: 127.0.0.1, port: 7302, http_port: 8302}
  - {id: n3, host: 127.0.0.1, port: 7303, http_port: 8303}
