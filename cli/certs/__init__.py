"""`allsource certs`: creates and checks a cluster's certificates.

- `command` defines the subcommands and prints their results.
- `issue` builds a certificate and finds its problems. It takes keys and dates as arguments.
- `places` locates the files, and `files` reads and writes them.
- `making` creates and renews certificates, and replaces a CA.
- `checking` checks all files, and confirms with a real in-memory TLS handshake.

Nodes and clients only read the files that `tls` names, and do not depend on this package.

Nodes and clients have separate CAs, so the clients' CA cannot sign for a node. A CA's key and certificate
share one file, so they always match. The old CA cross-signs a new one, and that certificate is included in
every chain that the new CA issues. The files of a rotation can therefore reach the machines in any order.
"""
