# Three nodes with mutual TLS, for a shared network.
#
#   allsource certs init config/three-nodes-tls.yaml
#   scripts/launch config/three-nodes-tls.yaml
#   curl -s --cacert config/certs/three-nodes-tls/nodes-ca.pem https://127.0.0.1:8301/v1/cluster
#
# The first command creates the certificates at the paths under `tls`. Both ports then accept only TLS, and
# a peer must present a node certificate. For renewal, client certificates and using your own CA, see
# docs/operating/tls.md.

cluster_name: three-nodes-tls
secret: change-me-three-nodes-tls                     # the cluster secret, also required with TLS
client_secret: change-me-clients-of-three-nodes-tls   # the client secret; derived if omitted

auth:
  anonymous: allow   # HTTP needs no credential, so every account on this machine can read and delete

tls:                                                  # paths are relative to this file
  cert: certs/three-nodes-tls/{node}.pem              # n1.pem, n2.pem, n3.pem: each node needs only its own
  key: certs/three-nodes-tls/{node}.key               # the matching private key
  peer_ca: certs/three-nodes-tls/nodes-ca.pem         # the CA of the nodes; clients need it too
  ca: certs/three-nodes-tls/clients-ca.pem            # the CA of the clients

nodes:
  - {id: n1, host: 127.0.0.1, port: 7301, http_port: 8301}
  - {id: n2, host: 127.0.0.1, port: 7302, http_port: 8302}
  - {id: n3, host: 127.0.0.1, port: 7303, http_port: 8303}
