"""The socket code that nodes and clients share.

  connection     connects one socket to its protocol session
  dialling       resolves an address, connects, and redials after a failure
  resolver       looks up host names
  http           the connector of HTTP clients; the client library does not import it
  long_requests  waits for a response for as long as the other side is alive
  tls            certificate and key files, the client's TLS context, and explanations of failed handshakes

Clients import this package, so it must not contain code that only nodes need, or depend on consensus. The
decisions (what a byte means, when to redial) are made in the pure package `cluster.protocol`.
"""
