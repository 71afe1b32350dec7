"""The native protocol without I/O. PROTOCOL.md in this package specifies it.

  frames             splits a byte stream into frames
  kinds              the frame kinds: sender, channel and size limit of each
  payload            packs and unpacks a frame's payload, with bounded memory
  layout             derives a message's array and its validation from the message's class
  requests           the request and result types
  codec              their wire format
  fast_decode        a faster decoder for batches of a single op
  message_codec      the wire format of consensus messages and heartbeats
  listing            merges the stream listings of several partitions
  subscriptions      translates a subscription's ranges to and from reads and pages
  group_reads        the stored state of consumer groups, as requests to a given function
  handshake          the handshake state machines: authentication and admission
  handshake_frames   the handshake's frames and their MACs
  incarnations       detects a peer that started from an outdated data directory
  origin             identifies which founding of the cluster a node belongs to
  log_formats        tells peers which log format each member can store
  releases           refuses peers that are older than the previous release
  user_proof         authenticates a client by secret, access token or certificate
  certificate_names  the node and user identities in certificates
  certificate_expiry when a node's certificates expire
  redial             the reconnect backoff
  session            the protocol state of one connection: bytes in, bytes and events out
  node_session       the sessions that only nodes use

The package is pure, so hostile input can be tested without a socket. Clients do not import `message_codec`
or `node_session`, which depend on the consensus code.

A new message needs a class, a line in its codec's table, a row in PROTOCOL.md, and a sample in
`tests/cluster/protocol/wire_samples.py`. A new field needs a default, and the last two.
"""
